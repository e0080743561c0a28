"""Tuned comparisons of several methods."""
