"""The quality of `tuning_runs`, and of the default verdict on final values under a decay."""
