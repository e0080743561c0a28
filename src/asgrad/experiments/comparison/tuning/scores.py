"""The scores of tuning runs, by which the held-out protocol orders its candidates."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from asgrad.engine.replay import Result, Status
from asgrad.experiments.comparison.records import Scenario, time_to_target
from asgrad.experiments.comparison.selection import SelectionRule, window_median
from asgrad.trace import Trace

_SHORTEST = 1e-300  # keeps the logarithm of a time finite


class RunScore(NamedTuple):
    """The result of one tuning run."""

    time: float
    """Seconds to the target, or an estimate beyond the run's end; NaN if there is no target."""
    final: float
    """The final value of the metric; NaN if the run diverged."""
    budget: float
    """The seconds that a run of full length would have taken."""


def score_run(
    rule: SelectionRule,
    scenario: Scenario,
    result: Result,
    trace: Trace,
    lane: int,
    fraction: float,
) -> RunScore:
    """Score one stepsize of a run whose length is `fraction` of the full one.

    A run that missed the target scores its length times the ratio of its final value to the target.
    The final value is a median, so a lucky dip does not count.
    """
    length, sign = float(result.times[-1]), rule.metric.sign
    final = float(window_median(getattr(result, rule.metric_name), rule.window)[lane])
    if result.status[lane] == Status.DIVERGED or not math.isfinite(final):
        return RunScore(math.inf, math.nan, length / fraction)
    if not (rule.by_time and scenario.targets):
        return RunScore(math.nan, final, length / fraction)
    target = scenario.targets[0]
    time = time_to_target(rule, result, trace, lane, target)
    if math.isinf(time):
        if min(final, target) > 0:
            shortfall = (final / target) ** sign
        else:  # a ratio says nothing about negative losses
            shortfall = 1 + (final - target) / (scenario.start[rule.metric_name] - target)
        time = length * max(shortfall, 1.0)
    return RunScore(max(time, _SHORTEST), final, length / fraction)


def combine(scores: Sequence[RunScore]) -> RunScore:
    """Return the geometric mean of the times, and the medians of the rest, over several seeds."""
    times, finals, budgets = np.array(scores).T
    time = math.inf if np.isinf(times).any() else np.exp(np.log(times).mean())
    return RunScore(float(time), float(np.median(finals)), float(np.median(budgets)))


def sort_key(rule: SelectionRule, score: RunScore) -> tuple[float, float]:
    """Order by time, then by final value. Times that differ only by rounding are equal."""
    if math.isnan(score.final):
        return math.inf, math.inf
    time = 0.0 if math.isnan(score.time) else round(math.log(score.time), 9)
    return time, rule.metric.sign * score.final
