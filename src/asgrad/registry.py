"""Lookup of methods and other components by name."""

from asgrad._utils.catalog import catalogue

__all__ = ["catalogue"]
