# mypy: allow-untyped-defs
"""Job ages: a list of workers, oldest job first, stored at the end of a method's state.

A method opts in with `MethodInit.keeps_ages`. The engine updates the list whenever a worker
receives or loses a job, because only the engine knows which jobs were lost and reassigned. The list
suits methods in which each worker has one job and receives the next as soon as that job arrives or
is cancelled.
"""

from __future__ import annotations

import numpy as np

from asgrad.kernels import inlined, noinline

# Layout for n workers: the step that each job reads; each job's assignment time (float64 bits); and
# a circular doubly linked list of busy workers, oldest first (next indices, then previous indices),
# in which index n is the head.


def new_ages(n_workers: int) -> np.ndarray:
    """Return an empty list of job ages for `n_workers` workers, int64 of size 4 n_workers + 2."""
    ring = np.arange(n_workers + 1)
    return np.concatenate([np.zeros(2 * n_workers, np.int64), ring, ring])


def ordered_ages(n_workers: int) -> np.ndarray:
    """Return a list of job ages in which all workers have a job, and worker 0 has the oldest."""
    ring = np.arange(n_workers + 1)
    return np.concatenate([np.zeros(2 * n_workers, np.int64), np.roll(ring, -1), np.roll(ring, 1)])


@inlined
def _n_workers(ages):
    """Return the number of workers that the job-age list `ages` was created for."""
    return (ages.size - 2) // 4


@noinline
def remove_job(ages, worker):
    """Remove `worker` from the job-age list, because it lost its job or is waiting for one."""
    next_at, previous_at = 2 * _n_workers(ages), 3 * _n_workers(ages) + 1
    before, after = ages[previous_at + worker], ages[next_at + worker]
    ages[next_at + before] = after
    ages[previous_at + after] = before
    ages[next_at + worker] = ages[previous_at + worker] = worker


@noinline
def append_job(ages, worker, step, now):
    """Put `worker` last in the job-age list; its job reads x_step and was assigned at `now`."""
    remove_job(ages, worker)
    n = _n_workers(ages)
    next_at, previous_at = 2 * n, 3 * n + 1
    last = ages[previous_at + n]
    ages[worker] = step
    ages[n + worker] = np.float64(now).view(np.int64)
    ages[next_at + last] = ages[previous_at + n] = worker
    ages[previous_at + worker] = last
    ages[next_at + worker] = n


@inlined
def next_younger(ages, worker):
    """Return the worker whose job was assigned next after that of `worker`.

    With n workers, n marks both ends of the list: pass n to get the worker with the oldest job, and
    a result of n means that there is no younger job.
    """
    return ages[2 * _n_workers(ages) + worker]


@inlined
def get_read_step(ages, worker):
    """Return the model version (step number) that the current job of `worker` started from."""
    return ages[worker]


@inlined
def assigned_at(ages, worker):
    """Return the assignment time of the latest job of `worker`, in seconds since the start."""
    return np.int64(ages[_n_workers(ages) + worker]).view(np.float64)
