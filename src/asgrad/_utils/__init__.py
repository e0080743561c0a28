"""Internal utilities: files, the name registry, terminal output and system limits."""
