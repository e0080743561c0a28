"""The standard suite: fixed scenarios, stored results of built-in methods, and one score."""
