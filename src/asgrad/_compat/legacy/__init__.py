"""Deprecated features that need the higher layers of asgrad.

Nothing imports this package directly. The tables in `asgrad._compat` load its modules by name.
"""
