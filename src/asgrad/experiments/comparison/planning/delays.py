"""The pilot simulations that tell tuning where to look: the mean delay, and the best `m`."""

from __future__ import annotations

import numpy as np

from asgrad.engine.simulation import simulate
from asgrad.experiments.comparison.measuring.horizon import Horizon
from asgrad.methods import MSync
from asgrad.methods.recipes import Recipe
from asgrad.times import AnyTimes
from asgrad.trace import JobStatus

_JOBS_PER_WORKER = 1000  # a longer run would hardly change the mean delay
_ROUGH_JOBS, _ROUGH_JOBS_PER_WORKER = 100_000, 3
_N_ROUNDS = 100


def count_pilot_jobs(n_workers: int, is_rough: bool) -> int:
    """Return the length of the pilot. A rough one only has to show whether there are delays."""
    full = _JOBS_PER_WORKER * n_workers
    return min(full, max(_ROUGH_JOBS, _ROUGH_JOBS_PER_WORKER * n_workers)) if is_rough else full


def measure_delay(
    recipe: Recipe, times: AnyTimes, n_workers: int, horizon: Horizon, n_jobs: int, seed: int
) -> float:
    """Return the mean delay of the first `n_jobs` jobs of a run; 0 if it takes no step."""
    limits = horizon.limits_within(jobs=n_jobs)
    delays = simulate(recipe, times, n_workers=n_workers, **limits, seed=seed, force=True).delays
    return float(delays.mean()) if delays.size else 0.0


def find_busiest_count(
    recipe: Recipe, times: AnyTimes, n_workers: int, horizon: Horizon, n_jobs: int, seed: int
) -> int:
    """Return the m for which the first m arrivals of a round give the most gradients per second.

    `recipe` is `m-sync` with the largest m. With stragglers, the result is the number of the other
    workers. Ties go to the larger count. This simulation cancels no job, so the result is only an
    estimate if cancellations take time.
    """
    assert isinstance(recipe.method, MSync)
    size = recipe.method.m or n_workers
    limits = horizon.limits_within(jobs=min(n_jobs, _N_ROUNDS * size))
    jobs = simulate(recipe, times, n_workers=n_workers, **limits, seed=seed, force=True).jobs
    has_arrived = np.isfinite(jobs.arrival_time)
    has_arrived &= ~np.isin(jobs.fate, [JobStatus.CANCELLED, JobStatus.LOST])
    ends = np.sort(jobs.arrival_time[has_arrived])
    if ends.size < size:  # not even the first round ended
        ends = np.append(ends, np.full(size - ends.size, np.inf))
    rounds = ends[: ends.size - ends.size % size].reshape(-1, size)
    # A round begins when the last one ends, so that it includes the server's step.
    seconds = np.mean(rounds - np.append(0.0, rounds[:-1, -1])[:, None], axis=0)
    with np.errstate(divide="ignore"):
        return int(size - np.argmax((np.arange(1, size + 1) / seconds)[::-1]))
