"""Lookup of methods and other components by name."""

from asgrad._utils.registry import catalogue

__all__ = ["catalogue"]
