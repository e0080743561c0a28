"""Who has the oldest job: kept for a method that asks, at the end of its state.

The ledger writes there whenever a worker is given a job, or has lost it, for only it knows what was
lost and given out again. Meant for methods whose workers have one job each, and get another as soon
as it has arrived or was called off.
"""

from __future__ import annotations

import numpy as np

from asgrad.kernels import noinline, inlined

# For n workers: the step that each one's job reads; when it was assigned, a float64's bits; and a
# ring of those that have one, the oldest first: next, then previous, with n as the ring's head.


def new_ages(n_workers: int) -> np.ndarray:
    """Return the part of a state in which ages are kept, while nobody has a job."""
    ring = np.arange(n_workers + 1)
    return np.concatenate([np.zeros(2 * n_workers, np.int64), ring, ring])


def ordered_ages(n_workers: int) -> np.ndarray:
    """Return the same with all workers in the ring, worker 0 the oldest."""
    ring = np.arange(n_workers + 1)
    return np.concatenate([np.zeros(2 * n_workers, np.int64), np.roll(ring, -1), np.roll(ring, 1)])


@inlined
def _n_workers(ages):
    """Return for how many workers ages are kept."""
    return (ages.size - 2) // 4


@noinline
def remove_job(ages, worker):
    """Note that a worker has lost its job, or waits for one."""
    follow, precede = 2 * _n_workers(ages), 3 * _n_workers(ages) + 1
    before, after = ages[precede + worker], ages[follow + worker]
    ages[follow + before] = after
    ages[precede + after] = before
    ages[follow + worker] = ages[precede + worker] = worker


@noinline
def append_job(ages, worker, step, now):
    """Note that a worker is given a job, which reads x_step."""
    remove_job(ages, worker)
    n = _n_workers(ages)
    follow, precede = 2 * n, 3 * n + 1
    last = ages[precede + n]
    ages[worker] = step
    ages[n + worker] = np.float64(now).view(np.int64)
    ages[follow + last] = ages[precede + n] = worker
    ages[precede + worker] = last
    ages[follow + worker] = n


@inlined
def next_younger(ages, worker):
    """Return who has the oldest job after that of `worker`, n after the last; of n: of all."""
    return ages[2 * _n_workers(ages) + worker]


@inlined
def get_read_step(ages, worker):
    """Return the step that the job of `worker` reads."""
    return ages[worker]


@inlined
def assigned_at(ages, worker):
    """Return when the last job of `worker` was assigned, in seconds since the run began."""
    return np.int64(ages[_n_workers(ages) + worker]).view(np.float64)
