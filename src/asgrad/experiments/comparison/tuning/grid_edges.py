"""Extending a grid of stepsizes whose best value is at its edge."""

from __future__ import annotations

import numpy as np

from asgrad.experiments.comparison.findings.records import Scenario
from asgrad.experiments.comparison.planning.plan import ComparisonPlan

_EXTENSION = 2  # stepsizes added at a time at an edge of the grid


def extend_grid(
    plan: ComparisonPlan,
    scenario: Scenario,
    grid: np.ndarray,
    initial: np.ndarray,
    best: int | None,
    final: float,
    ratio: float,
) -> list[float]:
    """Return the next stepsizes of a `grid` that began as `initial`, if `best` is at its edge.

    A grid is not extended downward if its smallest stepsize barely changes the metric, whose
    final value is `final`. New values are `ratio` apart, or as far as those of the user's grid.
    """
    start = scenario.start[plan.rule.metric_name]
    if best is None or (best == 0 and plan.rule.has_changed(start, final)):
        side = -1
    elif best == grid.size - 1:
        side = 1
    else:
        return []
    grid, initial = grid[::side], initial[::side]
    keeps_ratio = plan.user_grid is not None and initial.size > 1
    ratio = initial[-1] / initial[-2] if keeps_ratio else ratio**side
    allowed = plan.max_extensions - int((side * grid > side * initial[-1]).sum())
    return [grid[-1] * ratio**k for k in range(1, min(allowed, _EXTENSION) + 1)]
