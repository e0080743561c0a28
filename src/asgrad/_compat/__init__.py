"""Deprecated names and readers of old file formats, so that other packages show only current ones."""
