"""What `advise` derives from the worker times: speeds, outages and message sizes."""

from __future__ import annotations

import math

import numpy as np

from asgrad.engine.replay.preparation import resolve_dtype
from asgrad.errors import AsgradError
from asgrad.experiments.advice.prediction import time_of_step
from asgrad.experiments.advice.tuning import PILOT
from asgrad.experiments.comparison.measuring.horizon import Horizon
from asgrad.experiments.comparison.measuring.selection import BASELINE
from asgrad.experiments.comparison.planning.delays import count_pilot_jobs, find_busiest_count
from asgrad.methods.recipes import parse_recipe
from asgrad.problems import Problem
from asgrad.theory.bound_inputs import estimate_seconds_per_gradient
from asgrad.times import AnyTimes
from asgrad.times.outages import outages_until


def measure_speeds(times: AnyTimes, problem: Problem, method: str) -> np.ndarray:
    """Return each worker's seconds per gradient under `method`; raise if a worker delivers none."""
    speeds = estimate_seconds_per_gradient(
        with_message_sizes(times, problem, method), problem.n_workers, method
    )
    if np.isinf(speeds).any():
        raise AsgradError(
            "advise: every worker must deliver gradients, but worker "
            f"{int(np.argmax(speeds))} rarely or never does; remove it."
        )
    return speeds


def count_fast_workers(times: AnyTimes, n_workers: int, until_time: float | None) -> int:
    """Return the `m` that gives `m-sync` the most gradients per second. `times` has its sizes."""
    recipe = parse_recipe("advise", f"m-sync:m={n_workers}")
    horizon, n_jobs = Horizon(None, until_time, 1), count_pilot_jobs(n_workers, is_rough=True)
    try:
        return find_busiest_count(recipe, times, n_workers, horizon, n_jobs, PILOT["seeds"][0])
    except AsgradError:  # the pilot runs report it
        return n_workers


def with_message_sizes(times: AnyTimes, problem: Problem, recipe: str) -> AnyTimes:
    """Return the worker time model with the sizes of the messages that `recipe` sends set."""
    itemsize = np.dtype(resolve_dtype(problem, None)).itemsize
    return times.sized(parse_recipe("advise", recipe).code_bytes, problem.dim, itemsize)


def times_with_outages(times: AnyTimes, problem: Problem, recipe: str) -> AnyTimes | None:
    """Return the worker times for a recipe, or None if no worker ever goes offline."""
    sized = with_message_sizes(times, problem, recipe)
    return sized if sized.begin(problem.n_workers, 0).changes.own.size else None


def departure_times(times: AnyTimes, problem: Problem, end: float) -> np.ndarray:
    """Return the time at which each worker leaves permanently; infinity if not before `end`."""
    clock = with_message_sizes(times, problem, BASELINE).begin(problem.n_workers, 0)
    leaves = np.full(problem.n_workers, np.inf)
    worker, begin, back = outages_until(clock.changes, clock.key, end)
    leaves[worker[np.isinf(back)].astype(np.int64)] = begin[np.isinf(back)]
    return leaves


def baseline_time(step: float, times: AnyTimes, problem: Problem) -> float:
    """Return the time at which synchronous SGD completes `step` steps; infinity if never."""
    if math.isinf(step):
        return math.inf
    sized = with_message_sizes(times, problem, BASELINE)
    return time_of_step(BASELINE, sized, problem.n_workers, max(round(step), 1))
