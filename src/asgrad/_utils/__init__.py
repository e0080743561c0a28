"""Internal utilities: files, spec strings, plugins, terminal output and system limits."""
