"""Deprecated names and readers of old file formats, kept apart from the current code."""
