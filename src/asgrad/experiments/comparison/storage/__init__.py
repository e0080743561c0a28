"""The run folder of a comparison."""
