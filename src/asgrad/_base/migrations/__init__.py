"""Conversions of stored files to the current formats. No other package knows of releases.

A migration converts plain data in memory. It keeps no old algorithm, never warns, and never writes
a file. A change that affects stored runs has one of three places:

- A changed file format gets a step in the `MIGRATIONS` of that format; see
  `asgrad.trace.format_versions`.
- An old rule that is an option today is written into the stored run as that option. `used_settings`
  does this for config.toml, and the steps of checkpoints and traces do it for their labels. A new
  run from an old config.toml does not get these options.
- An old rule that was a fault is gone. A row in `corrections` names it when a run that it may
  affect is replayed, resumed or verified.

Runs of release 0.1a have these limits:

- Rounding differs, so they verify only within a tolerance. A deleted checkpoint counts only if its
  digest matches.
- Without a fingerprint, a checkpoint's problem is checked by its initial loss and gradient norm. A
  resumed trace may contain absences of zero length, which reproduce the reassignment of lost jobs.
- A checkpoint of `ringmaster:stop_stale=true` with lost jobs or simultaneous arrivals may be
  rejected. Start a new run from `Checkpoints.model`.
"""
