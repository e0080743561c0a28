"""Measurements on a comparison that verdicts use: final values and ratios at the best stepsizes."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import partial

import numpy as np

from asgrad.engine.replay import Result, Status
from asgrad.engine.replay.metrics import has_changed
from asgrad.experiments import Comparison
from asgrad.experiments.papers.estimate import Estimate
from asgrad.experiments.papers.verdict import (
    MIN_FACTOR,
    PAPER,
    Verdict,
    check,
    judge,
    make_measurements,
)
from asgrad.experiments.statistics import axis_median

AXES = {"steps": "by step", "times": "by time"}
TAIL_RULE = "medians over the last fifth, paired by seed, at the stepsizes that other seeds choose"
_WINDOW = 0.2  # final fraction of a run over which the median is taken, so no single point decides


def tuned_scores(runs: list[Result], score: Callable[[Result], np.ndarray]) -> np.ndarray:
    """Return each seed's score at the stepsize that the other seeds choose.

    They choose the lowest median among the stepsizes at which none of them diverged. No seed thus
    profits from its own luck, unless it is the only one. A diverged run scores infinity.

    Parameters
    ----------
    runs : list of Result
        One replay per seed.
    score : callable
        Maps a replay to an array with one score per stepsize; lower is better.
    """
    diverged = np.array([[status == Status.DIVERGED for status in run.status] for run in runs])
    scores = np.array([score(run) for run in runs], float)
    scores[diverged | np.isnan(scores)] = np.inf
    return scores[np.arange(len(runs)), choose_by_other_seeds(scores, diverged)]


def choose_by_other_seeds(scores: np.ndarray, diverged: np.ndarray) -> np.ndarray:
    """Return for each seed the index of the stepsize that the others choose; see `tuned_scores`.

    `scores` and `diverged` have one row per seed and one column per stepsize.
    """
    n_seeds = len(scores)
    chosen = np.empty(n_seeds, int)
    for seed in range(n_seeds):
        others = (np.arange(n_seeds) != seed) | (n_seeds == 1)
        medians = np.where(diverged[others].any(axis=0), np.inf, np.median(scores[others], axis=0))
        chosen[seed] = medians.argmin()
    return chosen


def final_values(
    comparison: Comparison,
    scenario: str,
    method: str,
    axis: str,
    *,
    versus: str = "",
    fraction: float = 1.0,
) -> np.ndarray:
    """Return each seed's median of the metric over the last fifth of an axis; see `tuned_scores`.

    Parameters
    ----------
    comparison : Comparison
        The finished comparison.
    scenario, method : str
        Names of the scenario and the method.
    axis : {"steps", "times"}
        Axis along which the last fifth is taken.
    versus : str
        Another method. The axis ends where the first of the two methods ends.
    fraction : float
        Use only this initial fraction of the axis.
    """
    runs = comparison.runs(scenario, method)
    others = comparison.runs(scenario, versus) if versus else []
    ends = [getattr(run, axis)[-1] for run in (*runs, *others)]
    name = comparison.rule.metric_name
    return tuned_scores(
        runs, partial(tail_median, axis=axis, end=fraction * min(ends), measure=name)
    )


def final_ratios(
    comparison: Comparison, scenario: str, high: str, low: str, axis: str
) -> np.ndarray:
    """Return each seed's final value of method `high` over that of `low`, at their common end."""
    numerators = final_values(comparison, scenario, high, axis, versus=low)
    with np.errstate(divide="ignore", invalid="ignore"):
        return np.asarray(numerators / final_values(comparison, scenario, low, axis, versus=high))


def judge_ends_lower(
    comparison: Comparison,
    claim: str,
    high: str,
    low: str,
    *,
    source: str,
    at_least: float = MIN_FACTOR,
    at_most: float = math.inf,
    axes: Sequence[str] = tuple(AXES),
    paper: str = "",
) -> Verdict:
    """Check the ratio of two methods' final values, paired by seed, in every scenario.

    The verdict is inconclusive if neither method makes progress, for example in a very short run.

    Parameters
    ----------
    comparison : Comparison
        The finished comparison.
    claim : str
        The statement that is checked.
    high, low : str
        Names of the methods in the numerator and in the denominator.
    source : {"paper", "ours"}
        Whether the paper makes the claim.
    at_least, at_most : float
        Accepted range of the ratio.
    axes : sequence of {"steps", "times"}
        Axes along which the methods are compared, each at their common end. A claim of the paper
        is judged on the first, which must be the paper's; the others are only shown.
    paper : str
        The paper's value of the ratio. It is shown for the first of `axes`.
    """
    checks, context = [], []
    for axis in axes:
        ratios = {
            scenario.name: Estimate.from_seeds(
                final_ratios(comparison, scenario.name, high, low, axis)
            )
            for scenario in comparison.scenarios
        }
        quantity = f"{high} / {low}, {AXES[axis]}"
        if source == PAPER and axis != axes[0]:
            context += make_measurements(quantity, ratios)
            continue
        checks += check(
            quantity,
            ratios,
            at_least=at_least,
            at_most=at_most,
            axis=axis.removesuffix("s"),
            paper=paper if axis == axes[0] else "",
            valid=made_progress(comparison, [high, low]),
        )
    return judge(claim, checks, TAIL_RULE, source=source, context=context)


def mean_square(run: Result, *, steps: int | None = None) -> np.ndarray:
    """Return the mean of ‖∇f(x_t)‖² for each stepsize, the quantity that the theorems bound.

    Parameters
    ----------
    run : Result
        The replay.
    steps : int, optional
        Average over t < `steps`; by default over the whole run.
    """
    included = run.steps < (run.steps[-1] if steps is None else steps)
    return np.square(run.gradient_norm[included]).mean(axis=0)


def tail_median(
    run: Result, *, axis: str = "steps", end: float = math.inf, measure: str = "gradient_norm"
) -> np.ndarray:
    """Return the median over the last fifth of an axis, for each stepsize.

    Parameters
    ----------
    run : Result
        The replay.
    axis : {"steps", "times"}
        Axis along which the last fifth is taken.
    end : float
        Truncate the axis here, in steps or seconds.
    measure : str
        Name of the metric.
    """
    return axis_median(getattr(run, measure), getattr(run, axis), end, _WINDOW)


def describe_tuning(comparison: Comparison) -> list[str]:
    """Return a note on the methods that are best at an edge of their grid, or always diverge."""
    scenarios: dict[str, list[str]] = {}
    for line in comparison.lines:
        if line.edge or math.isnan(line.stepsize):
            scenarios.setdefault(line.method, []).append(line.scenario)
    listed = ", ".join(
        method if len(names) == len(comparison.scenarios) else f"{method} ({'; '.join(names)})"
        for method, names in scenarios.items()
    )
    return [f"the best stepsize may lie outside the grid for {listed}"] if listed else []


def made_progress(comparison: Comparison, methods: Sequence[str]) -> bool:
    """Return True if any of `methods` moved the metric by more than 1% in any scenario."""
    name = comparison.rule.metric_name
    return any(
        has_changed(
            float(getattr(run, name)[0, 0]),
            float(np.median(final_values(comparison, scenario.name, method, "steps"))),
        )
        for scenario in comparison.scenarios
        for method in methods
        for run in comparison.runs(scenario.name, method)[:1]
    )
