"""Sweeps: one tuned comparison per combination of settings, all with the same target.

`sweep` first plans the comparison of every point (`planning.py`). `runner.py` then tunes `sync` to
find the shared target, and all methods for that target. `scheduler.py` overlaps the points on one
thread pool. On Ray, each thread waits for a task (`comparison/replays/ray_replay.py`).

A `PointTask` is the work at one point. `placement.py` decides which of them run whole in other
processes: `point_workers.py` submits those, and `remote_point.py` computes each with the scheduler.
"""
