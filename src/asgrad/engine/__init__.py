"""The engine: `simulation` produces traces, and `replay` computes their results."""
