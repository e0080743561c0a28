"""The DiLoCo family on real workers and shaped links, beside its simulation."""
