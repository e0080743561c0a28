"""Stepsize search: replays each method's grid and extends it around the best stepsize."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping
from itertools import product

import numpy as np

from asgrad.engine.replay import Result
from asgrad.engine.replay.metrics import has_changed
from asgrad.experiments.comparison.executor import ReplayPool
from asgrad.experiments.comparison.lanes import Key, unite_stepsizes
from asgrad.experiments.comparison.plan import ComparisonPlan
from asgrad.experiments.comparison.records import Scenario, select_stepsize
from asgrad.experiments.comparison.selection import window_median

_EXTENSION = 2  # stepsizes added at a time at an edge of the grid
_OCTAVE = 2.0 * (1.0 + 1e-9)  # largest ratio between the best stepsize and its neighbors


def tune_stepsizes(
    plan: ComparisonPlan,
    pool: ReplayPool,
    finished: Mapping[Key, Result],
    meanwhile: Callable[[], None],
    slots: int | None = None,
) -> None:
    """Replay every method in every scenario until its grid needs no further stepsizes.

    The results accumulate in `pool`. Ctrl-C ends the search and sets `pool.interruption`.

    Parameters
    ----------
    plan : ComparisonPlan
        The comparison.
    pool : ReplayPool
        Computes the replays.
    finished : mapping of Key to Result
        Results of a finished run that is being resumed; their stepsizes join the initial grids.
        Those of an interrupted run do not: its search is repeated in the same order from cached
        replays, so that it ends like an uninterrupted one.
    meanwhile : callable
        Called once on this thread while the pool computes.
    slots : int, optional
        Number of replays that are submitted at the same time; by default the pool's threads.
    """
    with pool.running(slots):
        start_search(plan, pool, finished)
        meanwhile()
        continue_search(plan, pool, pool.completed())


def start_search(plan: ComparisonPlan, pool: ReplayPool, finished: Mapping[Key, Result]) -> None:
    """Queue the initial stepsize grid of every scenario and method of `plan` in `pool`.

    The stepsizes of the saved results `finished` are added to the grids.
    """
    for scenario, recipe in product(plan.problems, plan.recipes):
        pair = scenario, recipe.label
        stored = [result.stepsizes for key, result in finished.items() if key[:2] == pair]
        _submit(plan, pool, pair, unite_stepsizes([*stored, plan.initial_grid(scenario, recipe)]))


def continue_search(
    plan: ComparisonPlan, pool: ReplayPool, pairs: Iterable[tuple[str, str]]
) -> None:
    """Submit the next stepsizes, if any, of (scenario, method) `pairs` whose replays ended."""
    for pair in pairs:
        _submit(plan, pool, pair, _next_stepsizes(plan, pool, *pair))


def _submit(
    plan: ComparisonPlan, pool: ReplayPool, pair: tuple[str, str], stepsizes: np.ndarray
) -> None:
    """Queue the replays of a (scenario, method) pair at `stepsizes`.

    While all results are already saved, the search moves on to the next stepsizes at once.
    """
    while stepsizes.size and not pool.submit(pair, stepsizes):
        stepsizes = _next_stepsizes(plan, pool, *pair)


def best_result(
    plan: ComparisonPlan, pool: ReplayPool, scenario: Scenario, method: str
) -> tuple[int | None, float]:
    """Return the index of the best stepsize of `method` in `scenario`, and its final metric value.

    The value is the median over seeds. If every stepsize diverged, the result is (None, NaN).
    """
    results, traces = pool.runs(scenario.name, method)
    rule = plan.rule
    best = select_stepsize(results, traces, rule, scenario.targets)
    if best is None:
        return None, math.nan
    finals = [window_median(getattr(r, rule.metric_name), rule.window)[best] for r in results]
    return best, float(np.median(finals))


def _next_stepsizes(plan: ComparisonPlan, pool: ReplayPool, name: str, method: str) -> np.ndarray:
    """Return the stepsizes to try next for one method in one scenario; empty when done.

    If the best stepsize is at an edge, the grid is extended there, up to the limit. It is not
    extended downward if the smallest stepsize already barely changes the metric. Gaps in a default
    grid are filled with half and twice the best stepsize.
    """
    scenario = next(scenario for scenario in plan.scenarios if scenario.name == name)
    recipe = next(recipe for recipe in plan.recipes if recipe.label == method)
    initial = plan.initial_grid(name, recipe)
    grid = pool.results[Key(name, method, plan.seeds[0])].stepsizes
    best, final = best_result(plan, pool, scenario, method)
    more = []
    if best is None or (best == 0 and has_changed(scenario.start[plan.rule.metric_name], final)):
        more += _extend(plan, grid, initial, -1)
    elif best == grid.size - 1:
        more += _extend(plan, grid, initial, 1)
    if plan.user_grid is None and plan.max_extensions and best is not None:
        if best > 0 and grid[best] > _OCTAVE * grid[best - 1]:
            more.append(grid[best] / 2.0)
        if best < grid.size - 1 and grid[best + 1] > _OCTAVE * grid[best]:
            more.append(grid[best] * 2.0)
    return np.setdiff1d(np.minimum(more, recipe.largest_stepsize), grid)


def _extend(plan: ComparisonPlan, grid: np.ndarray, initial: np.ndarray, side: int) -> list[float]:
    """Return the next stepsizes below (`side` −1) or above (1) a grid that started as `initial`."""
    grid, initial = grid[::side], initial[::side]
    keeps_ratio = plan.user_grid is not None and initial.size > 1
    ratio = initial[-1] / initial[-2] if keeps_ratio else 2.0**side
    allowed = plan.max_extensions - int((side * grid > side * initial[-1]).sum())
    return [grid[-1] * ratio**k for k in range(1, min(allowed, _EXTENSION) + 1)]
