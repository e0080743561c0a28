"""Result records of a sweep: one tuned comparison per combination of the varied settings."""

from __future__ import annotations

import math
from dataclasses import dataclass

from asgrad._runs.compare_result import ComparisonResult
from asgrad._runs.method_outcomes import Outcome, find_outcomes, tidy_table
from asgrad._runs.stepsize_selection import SUSTAINED, TIME_METRICS


@dataclass(frozen=True, eq=False)
class SweepPoint:
    """One combination of a sweep's varied settings, with the comparison that was run for it."""

    settings: dict[str, object]
    """The value of each varied setting."""
    comparison: ComparisonResult


@dataclass(frozen=True, eq=False)
class SweepResult:
    """The results of a sweep: one comparison per *point*, a combination of the varied settings."""

    varied: tuple[str, ...]
    """Names of the varied settings."""
    points: list[SweepPoint]
    metric: str
    """The metric that selected the stepsizes, which figures and tables show by default."""
    target: float
    """The target that all points share; NaN if there is none, or if it is varied."""
    complete: bool
    """False if the sweep was interrupted; unfinished points are omitted."""

    @property
    def time_metric(self) -> str:
        """The name of the reported time: "time_to_target" if that is `metric`, else the sustained
        one.
        """
        return self.metric if self.metric in TIME_METRICS else SUSTAINED

    def outcomes(self, time_metric: str | None = None) -> list[Outcome]:
        """Return the result of each method at its best stepsize, for every point and scenario.

        Parameters
        ----------
        time_metric : {"time_to_target", "sustained_time_to_target"}, optional
            Whether a target is reached when it is first met, or only once the curve stays at it. By
            default, the sweep's `time_metric`.
        """
        name = time_metric or self.time_metric
        targets = None if math.isnan(self.target) else [self.target]
        return [
            outcome
            for point in self.points
            for outcome in find_outcomes(point.comparison, name, targets, point.settings)
        ]

    def table(self) -> dict[str, list[object]]:
        """Return the tidy table, with one row per point, scenario, method and seed.

        Returns
        -------
        dict of str to list
            The varied settings, the best stepsize, the target, the time to target in seconds and
            the final metrics. A seed that missed the target has an infinite time.
        """
        return tidy_table(self.outcomes(), self.time_metric)
