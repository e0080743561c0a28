"""The result of each method at its best stepsize, per seed, and a long-format table of these."""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

import numpy as np

from asgrad.engine.replay.metrics import METRICS, Metric
from asgrad.engine.replay.plan import model_times
from asgrad.experiments.comparison.lanes import Key
from asgrad.experiments.comparison.records import Cell, ComparisonLike, Scenario, median_final
from asgrad.experiments.comparison.selection import TIME_METRICS


@dataclass(frozen=True)
class Outcome:
    """The result of one method at its best stepsize, in one scenario and for one target value."""

    settings: Mapping[str, object]
    """In a sweep, the value of each varied setting; empty for a single comparison."""
    scenario: Scenario
    method: str
    stepsize: float
    """The method's best stepsize; NaN if every stepsize diverged."""
    measure: Metric
    """The metric that the target refers to."""
    target: float
    """The value of the metric to reach; NaN if the scenario has no target."""
    seeds: list[int]
    times: list[float]
    """Time to target of each seed, in seconds; infinite if the seed missed the target."""
    finals: Mapping[str, list[float]]
    """By metric, the final value of each seed; NaN if it diverged."""
    end_times: list[float]
    """The length of each seed's run, in seconds."""
    held_out: bool
    """Whether other seeds than these chose the settings."""
    parameter: str = ""
    """The tuned main parameter, such as "max_delay=3"; empty if none was tuned."""
    earliest: list[float] | None = None
    """For each seed, the last evaluation before its time; the target was reached in between. It is
    the time itself if no step lies in between.
    """

    def values(self, metric: str) -> list[float]:
        """Return each seed's time to target or final value of `metric`."""
        return self.times if metric in TIME_METRICS else self.finals[metric]

    def spread(self, metric: str) -> tuple[float, float, float]:
        """Return the median, minimum and maximum of `metric` over all seeds.

        Seeds that missed the target are included, with an infinite time.
        """
        values = self.values(metric)
        if metric in TIME_METRICS:
            return statistics.median(values), min(values), max(values)
        worst = METRICS[metric].sign * math.inf  # stands for a run that diverged
        known = [worst if math.isnan(value) else value for value in values]
        if math.isnan(median := median_final(METRICS[metric], values)):
            return math.nan, math.nan, math.nan
        return median, min(known), max(known)


def find_outcomes(
    comparison: ComparisonLike,
    time_metric: str,
    targets: Sequence[float] | None = None,
    settings: Mapping[str, object] | None = None,
) -> Iterator[Outcome]:
    """Yield the result of each method at its best stepsize, for every scenario and target.

    Parameters
    ----------
    comparison : ComparisonLike
        The comparison.
    time_metric : {"time_to_target", "sustained_time_to_target"}
        Whether a target is reached when it is first met, or only once the curve stays at it.
    targets : sequence of float, optional
        The values of the metric to reach. By default, each scenario's own targets.
    settings : mapping, optional
        If the comparison is part of a sweep, the value of each varied setting.
    """
    is_stored, tuning = time_metric == comparison.rule.time_metric, comparison.tuning
    for scenario in comparison.scenarios:
        groups: dict[str, list[Cell]] = {}
        for cell in comparison.cells:
            if cell.scenario == scenario.name:
                groups.setdefault(cell.method, []).append(cell)
        for target in targets or scenario.targets or [math.nan]:
            for method, cells in groups.items():
                chosen = [cell for cell in cells if cell.chosen]
                seeds = list(dict.fromkeys(cell.seed for cell in chosen or cells))
                if is_stored and target in scenario.targets:
                    times = [c.times_to_target[scenario.targets.index(target)] for c in chosen]
                else:
                    times = [
                        _compute_time_to_target(comparison, c, time_metric, target) for c in chosen
                    ]
                unknown = [math.nan] * len(seeds)
                yield Outcome(
                    settings or {},
                    scenario,
                    method,
                    chosen[0].stepsize if chosen else math.nan,
                    comparison.rule.metric,
                    target,
                    seeds,
                    times or [math.inf] * len(seeds),
                    {name: [getattr(c, name) for c in chosen] or unknown for name in METRICS},
                    [next(c.end_time for c in cells if c.seed == seed) for seed in seeds],
                    tuning is not None,
                    tuning.find(scenario.name, method).parameter if tuning else "",
                    [_find_earliest(comparison, *pair) for pair in zip(chosen, times, strict=True)]
                    or None,
                )


def _find_earliest(comparison: ComparisonLike, cell: Cell, time: float) -> float:
    """Return the time after which the run of `cell` met the target that was seen at `time`."""
    result = comparison.results.get(Key(cell.scenario, cell.method, cell.seed))
    if result is None or not 0 < time < math.inf:
        return time
    hit = min(int(np.searchsorted(result.times, time * (1 - 1e-9))), result.times.size - 1)
    return float(result.times[hit - 1]) if result.steps[hit] - result.steps[hit - 1] > 1 else time


def _compute_time_to_target(
    comparison: ComparisonLike, cell: Cell, time_metric: str, target: float
) -> float:
    """Return the seconds until the run of one method, stepsize and seed reached `target`."""
    rule = replace(comparison.rule, criterion=time_metric)
    result = comparison.results[Key(cell.scenario, cell.method, cell.seed)]
    lane = np.argmin(np.abs(result.stepsizes - cell.stepsize))
    hit = rule.first(getattr(result, rule.metric_name)[:, lane], target)
    if hit is None:
        return math.inf
    if (trace := comparison.trace(cell.scenario, cell.method, cell.seed)) is None:
        return float(result.times[hit])  # without the trace, the step's own time is unknown
    return float(model_times(trace, result.steps[hit : hit + 1])[0])


def tidy_table(outcomes: Sequence[Outcome], time_metric: str) -> dict[str, list[object]]:
    """Return table columns with one row per outcome and seed.

    `time_metric` is the name of the column that holds the times to target.
    """
    columns: dict[str, list[object]] = {}
    for outcome in outcomes:
        for i, seed in enumerate(outcome.seeds):
            row = {
                "scenario": outcome.scenario.label,
                "method": outcome.method,
                "seed": seed,
                "stepsize": outcome.stepsize,
                "target_metric": outcome.measure.name,
                "target": outcome.target,
                "reached": math.isfinite(outcome.times[i]),
                time_metric: outcome.times[i],
                **{name: values[i] for name, values in outcome.finals.items()},
                "parameter": outcome.parameter,
            }
            settings = {f"varied_{k}" if k in row else k: v for k, v in outcome.settings.items()}
            for name, value in (settings | row).items():
                columns.setdefault(name, []).append(value)
    return columns
