"""Reference implementations and helpers that several test packages share."""
