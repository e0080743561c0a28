"""Recommendation of a method for given workers."""
