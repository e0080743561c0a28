"""The rule that AsGrad's published code follows, which is not the paper's: a reference loop.

In its random and shuffled assignment

- the gradient of a new job is taken on the data of the worker that has just finished, not on those
  of the worker that the job is given to;
- a job that waits in a queue is never begun, nor is any that comes after it to the same worker;
- of every job but the first ones the delay is recorded as one too large, which is left out here.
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
    """Play the published rule; the run ends early where no worker is at work any more.

    The trace's workers are those whose data are used.

    Parameters
    ----------
    assignment : "random" or "shuffled"
    times : numpy.ndarray, shape (n_workers,)
        Seconds of every job of each worker.
    n_steps : int
    seed : int
    queues_move : bool
        Begin what waits in a queue, which the published code does not: else there is no run to
        compare. The gradients stay those of the wrong data.
    """
    rng = np.random.default_rng(seed)
    n_workers = times.size
    queues = [[(worker, 0)] for worker in range(n_workers)]  # whose data, x_read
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
        if len(queues[chosen]) == 1:
            ends[chosen] = now + times[chosen]
        if (step + 1) % n_workers == 0:
            order = rng.permutation(n_workers)
    return _trace(rows, n_workers, seed)


def _trace(rows: list[tuple[int, int, float]], n_workers: int, seed: int) -> Trace:
    """Return steps, each with one gradient, as a trace that can be replayed."""
    data, read_step, times = (np.array(column) for column in zip(*rows, strict=True))
    count = np.arange(times.size)
    jobs = Jobs(
        worker=data.astype(np.int32),
        read_step=read_step.astype(np.int64),
        draw=count,
        assign_time=np.append(0.0, times)[read_step],
        start_time=np.append(0.0, times)[read_step],
        arrival_time=times,
        fate=np.full(times.size, JobStatus.APPLIED, np.int8),
    )
    used = Contributions(
        job=count,
        entry=np.full(times.size, -1, np.int32),
        first_step=count,
        end_step=count + 1,
        weight=np.ones(times.size),
    )
    header = Header("published", "fixed", n_workers, seed, float(times[-1]), "steps")
    return Trace(jobs, used, times, header)
