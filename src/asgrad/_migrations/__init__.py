"""Deprecated names and readers of old file formats, kept apart from the current code.

Runs of release 0.1a have these limits:

- Rounding differs, so `verify` allows a relative error, max|x − replay| / max|x|, of 10⁻⁹ in
  float64 and 10⁻⁴ in float32. A deleted checkpoint counts only if its digest matches.
- A comparison's metric is the last evaluation, also for added methods. Evaluations are evenly
  spaced in steps, so under a time limit, adding stepsizes or seeds recomputes all results. Only the
  command line resumes these comparisons.
- `ace` loads as `ace:wait=false`, `dirichlet` as `dirichlet-v1`, `engine` as `on`, and `optimizer`
  as a part of the recipe.
- Without a fingerprint, a checkpoint's problem is checked by its initial loss and gradient norm. A
  resumed trace may contain absences of zero length, which reproduce the reassignment of lost jobs.
- A checkpoint of `ringmaster:stop_stale=true` with lost jobs or simultaneous arrivals may be
  rejected. Start a new run from `Checkpoints.model`.
"""
