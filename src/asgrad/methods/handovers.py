# mypy: allow-untyped-defs
"""The table of a method that samples its workers itself, and whose lost jobs pass to idle ones.

The engine records each handover here, so that a Python method knows which workers have a job.
"""

from __future__ import annotations

import numpy as np

from asgrad.kernels import inlined
from asgrad.kernels.random import Purpose, stream_key

# Layout: the key of the pool's random stream, the number of assignments that the method made before
# it began to sample, and then the three rows of `get_rows`.
KEY, SINCE, _ROWS = 0, 1, 2
NEVER = 2**62


def new_handovers(n_workers: int, seed: int, since: int = 0) -> np.ndarray:
    """Return the table of a run in which no worker has a job yet."""
    head = np.array([stream_key(seed, Purpose.METHOD) ^ 1, since], np.int64)
    workers = np.arange(n_workers)
    return np.concatenate([head, np.zeros(n_workers, np.int64), workers, workers])


def get_rows(table: np.ndarray) -> np.ndarray:
    """Return a view of shape (3, n_workers).

    The rows hold each worker's number of jobs, the worker to which its job was first assigned, and
    the worker that now has the job that was assigned to it.
    """
    return table[_ROWS:].reshape(3, -1)


@inlined
def record_handover(table, worker, replacement):
    """Record that a job has passed from `worker` to `replacement`."""
    n_jobs = table[_ROWS:]
    n_workers = n_jobs.size // 3
    origins = n_jobs[n_workers:]
    holders = origins[n_workers:]
    n_jobs[worker] -= 1
    n_jobs[replacement] += 1
    origin = origins[worker]
    origins[replacement] = origin
    if holders[origin] == worker:
        holders[origin] = replacement
