"""All recipes of a race in the order in which they reach the target, with what theory says."""

from __future__ import annotations

import math
from dataclasses import dataclass, fields

import numpy as np

from asgrad._runs.advice_result import RankedRecipe, TimeToTarget
from asgrad.experiments.advice.prediction import StepComplexity
from asgrad.experiments.advice.tuning import TunedRecipe
from asgrad.times import AnyTimes
from asgrad.trace import Trace


@dataclass(frozen=True)
class Choice(RankedRecipe):
    """One row of `Advice.ranking`; `RankedRecipe` documents the fields."""

    @classmethod
    def of(
        cls,
        standing: TunedRecipe,
        demand: StepComplexity | None,
        differ: bool,
        times: AnyTimes | None,
    ) -> Choice:
        """Return what a race and theory say of a recipe; `differ`: whether the data do.

        `times` are those of the workers if any of them goes.
        """
        trace = standing.trace
        rows = trace.contributions
        entered = rows.weight * (rows.end_step - rows.first_step)
        weights = np.bincount(trace.jobs.worker[rows.job], entered, trace.n_workers)
        least = int(np.argmin(weights))
        predicted = math.nan
        if demand:
            predicted = demand.predicted_time(standing.recipe, trace, differ, times)
        return cls(
            **{each.name: getattr(standing, each.name) for each in fields(TimeToTarget)},
            predicted=predicted,
            idle=_idle_share(trace),
            wasted=trace.summary.wasted_share,
            least_heard=least,
            heard=float(weights[least] / max(weights.mean(), 1e-300)),
        )


def _idle_share(trace: Trace) -> float:
    """Return the share of the workers' time, up to the last step, in which they compute nothing.

    A round that has only begun has had no idle time yet: it would say too little of a short run.
    """
    end = trace.step_times[-1] if trace.n_steps else trace.header.end_time
    jobs = trace.jobs
    stop = np.fmin(np.fmin(jobs.finish_time, jobs.arrival_time), end)
    busy = float(np.nansum(np.maximum(stop - jobs.start_time, 0.0)))
    return max(1.0 - busy / max(end * trace.n_workers, 1e-300), 0.0)  # rounding says -0%
