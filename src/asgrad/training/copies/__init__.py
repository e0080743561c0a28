"""Copying the user's code and objects to other processes, and checking these copies."""
