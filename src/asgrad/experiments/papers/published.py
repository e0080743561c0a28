"""Reimplementation of the scheduling loop in the AsGrad authors' published code.

The code is nodes.py in github.com/Rustem-Islamov/AsGrad-public, at commit f5852a19. For random and
shuffled assignment, it differs from the paper's algorithms in three ways:

- A new job uses the data of the worker that just finished, not of the worker it is assigned to.
- A worker that finishes stays idle until it is assigned another job, and only then starts its
  oldest one. Each assignment to a busy worker therefore leaves one worker fewer running.
- The recorded delay is one too large for all but the initial jobs. This is not reproduced here.
"""

from __future__ import annotations

import numpy as np

from asgrad.trace import JobStatus, Trace
from asgrad.trace.header import Header
from asgrad.trace.tables import Contributions, Jobs

__all__ = ["published"]


def published(
    assignment: str, times: np.ndarray, n_steps: int, seed: int, *, queues_move: bool
) -> Trace:
    """Simulate the scheduling loop of the AsGrad authors' published code.

    Parameters
    ----------
    assignment : {"random", "shuffled"}
        How the next worker is chosen.
    times : numpy.ndarray, shape (n_workers,)
        Duration of each worker's jobs, in seconds.
    n_steps : int
        Number of steps.
    seed : int
        Seed of the assignment.
    queues_move : bool
        If True, start queued jobs at once, unlike the published code. Gradients still use the
        data of the worker that just finished.

    Returns
    -------
    Trace
        The run. The worker of a job is the one whose data the gradient uses.
    """
    rng = np.random.default_rng(seed)
    n_workers = times.size
    queues = [[(worker, 0)] for worker in range(n_workers)]  # (data shard, read step)
    ends = times.astype(float)
    order = rng.permutation(n_workers)
    rows = []
    for step in range(n_steps):
        worker = int(np.argmin(ends))
        now = ends[worker]
        if np.isinf(now):
            break
        data, read_step = queues[worker].pop(0)
        rows.append((data, read_step, now))
        ends[worker] = now + times[worker] if queues[worker] and queues_move else np.inf
        chosen = int(rng.integers(n_workers) if assignment == "random" else order[step % n_workers])
        queues[chosen].append((worker, step + 1))
        if np.isinf(ends[chosen]):
            ends[chosen] = now + times[chosen]
        if (step + 1) % n_workers == 0:
            order = rng.permutation(n_workers)
    return _make_trace(rows, n_workers, seed)


def _make_trace(rows: list[tuple[int, int, float]], n_workers: int, seed: int) -> Trace:
    """Return a replayable trace with one gradient per step from (shard, read step, time) rows."""
    data, read_step, times = (np.array(column) for column in zip(*rows, strict=True))
    indices = np.arange(times.size)
    jobs = Jobs(
        worker=data.astype(np.int32),
        read_step=read_step.astype(np.int64),
        draw=indices,
        assign_time=np.append(0.0, times)[read_step],
        start_time=np.append(0.0, times)[read_step],
        arrival_time=times,
        fate=np.full(times.size, JobStatus.APPLIED, np.int8),
    )
    contributions = Contributions(
        job=indices,
        entry=np.full(times.size, -1, np.int32),
        first_step=indices,
        end_step=indices + 1,
        weight=np.ones(times.size),
    )
    header = Header("published", "fixed", n_workers, seed, float(times[-1]), "steps")
    return Trace(jobs, contributions, times, header)
