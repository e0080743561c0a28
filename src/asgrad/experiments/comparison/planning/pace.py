"""The pilot simulation that measures the workers' speeds and the time of an exchange."""

from __future__ import annotations

from functools import partial

import numpy as np

from asgrad.engine.simulation import simulate
from asgrad.experiments.comparison.measuring.horizon import Horizon
from asgrad.methods import MSync, Sync
from asgrad.methods.parts.work import Accumulation
from asgrad.methods.recipes.round_length import Pace
from asgrad.times import AnyTimes, Availability, Conditions
from asgrad.trace import Trace

_SPEED_ROUNDS, _EXCHANGE_ROUNDS = 1000, 100
_MAX_JOBS = 100_000  # of one pilot, unless that leaves fewer than `_MIN_ROUNDS`
_MIN_ROUNDS = 3
_MAX_SEEDS = 100  # of the pilots that measure the speeds
_MAX_STEPS = 1000  # of one job
_SAME_SPEED = 1.1  # the ratio up to which a worker counts as one of the fastest
_STANDARD_ERRORS = 3
_MIN_SECONDS = 1e-12  # a worker may take no time
_FOREVER = 1e100  # a time limit that only a job of infinite duration reaches


def measure_pace(times: AnyTimes, n_workers: int, horizon: Horizon, seed: int) -> Pace:
    """Return the pace of workers with these `times`, whose messages have their sizes.

    Outages are left out, because they say nothing about the speed of a worker that is online.
    """
    if isinstance(times, Conditions):
        online = tuple(part for part in times.conditions if part.about != Availability.about)
        times = Conditions(times.times, online)
    table = np.ma.masked_invalid(_sample_times(times, n_workers, horizon, seed))
    means = np.maximum(table.mean(axis=0).filled(np.inf), _MIN_SECONDS)
    noise = _STANDARD_ERRORS * (table.std(axis=0) / np.ma.sqrt(table.count(axis=0))).filled(0)
    seconds = _merge_fastest(means, noise, _SAME_SPEED)
    # All workers now finish together, so that no slow one hides the link of a fast one.
    slowest = seconds[np.isfinite(seconds)].max()
    steps = np.clip(np.round(slowest / seconds), 1, _MAX_STEPS).astype(int)
    trace = _simulate_rounds(times, steps, _EXCHANGE_ROUNDS, horizon, seed)
    waits = np.diff(trace.step_times, prepend=0) - np.nanmax(_tabulate_busy_times(trace), axis=1)
    exchange = round(max(float(np.median(waits)), 0.0) / seconds.min(), 6) * seconds.min()
    return Pace(seconds, exchange, float(_merge_fastest(means, noise, 1.0).min()))


def _sample_times(times: AnyTimes, n_workers: int, horizon: Horizon, seed: int) -> np.ndarray:
    """Return times per gradient, of shape (n_rounds, n_workers).

    A run may have too few rounds to tell random times apart. The speeds may change after its end,
    so further rounds come from further seeds.
    """
    n_rounds = _limit_rounds(_SPEED_ROUNDS, n_workers)
    tables: list[np.ndarray] = []
    while sum(map(len, tables)) < n_rounds and len(tables) < _MAX_SEEDS:
        steps = np.ones(n_workers, int)
        trace = _simulate_rounds(times, steps, n_rounds, horizon, seed + len(tables))
        tables.append(_tabulate_busy_times(trace))
        if len(tables) == 2 and np.array_equal(tables[0], tables[1], equal_nan=True):
            break  # nothing is random
    return np.concatenate(tables)


def _limit_rounds(n_rounds: int, n_workers: int) -> int:
    return min(n_rounds, max(_MAX_JOBS // n_workers, _MIN_ROUNDS))


def _simulate_rounds(
    times: AnyTimes, steps: np.ndarray, n_rounds: int, horizon: Horizon, seed: int
) -> Trace:
    """Return synchronous rounds within the time of a run, or else one round that can end."""
    work, n_workers = Accumulation(tuple(steps.tolist())), steps.size
    run = partial(simulate, times=times, n_workers=n_workers, seed=seed, force=True)
    limits = horizon.limits_within(steps=_limit_rounds(n_rounds, n_workers))
    trace = run((Sync(), work), **limits | {"until_time": horizon.until_time or _FOREVER})
    if not trace.n_steps:
        trace = run((Sync(), work), steps=1, until_time=_FOREVER)
    if not trace.n_steps:  # without any finite job, `simulate` explains the error
        n_finite = int(trace.jobs.delivered.sum())
        trace = run((MSync(max(n_finite, 1)), work), steps=1)
    return trace


def _tabulate_busy_times(trace: Trace) -> np.ndarray:
    """Return the seconds per round and worker, or NaN if that worker did not finish."""
    jobs, used = trace.jobs, trace.contributions.job
    busy = np.fmin(jobs.finish_time, jobs.arrival_time) - np.fmax(jobs.start_time, jobs.assign_time)
    table = np.full((trace.n_steps, trace.n_workers), np.nan)
    table[trace.contributions.first_step, jobs.worker[used]] = busy[used]
    return table


def _merge_fastest(seconds: np.ndarray, noise: np.ndarray, ratio: float) -> np.ndarray:
    """Return `seconds` with one mean for those that may be within `ratio` of the shortest."""
    is_fast = seconds - noise <= ratio * (seconds + noise).min()
    fastest = seconds[is_fast].mean()
    return np.where(is_fast, fastest, np.maximum(seconds, fastest))
