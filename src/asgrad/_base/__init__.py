"""The foundation: files, spec strings, plugins, table readers, system limits and migrations."""
