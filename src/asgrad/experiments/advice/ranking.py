"""All recipes of a race in the order in which they reach the target, with what theory says."""

from __future__ import annotations

import math
from dataclasses import dataclass, fields

import numpy as np

from asgrad.experiments.advice.prediction import StepComplexity
from asgrad.experiments.advice.tuning import TimeToTarget, TunedRecipe
from asgrad.times import AnyTimes
from asgrad.trace import Trace


@dataclass(frozen=True)
class Choice(TimeToTarget):
    """One recipe on these workers: when it arrives, and what else is to be said.

    Attributes
    ----------
    predicted : float
        Seconds in which a theorem promises the target; NaN where none does, infinity where its
        method waits for ever, for a worker that is gone.
    idle : float
        The share of the workers' time in which they compute nothing.
    wasted : float
        The share of the gradients that no step uses.
    least_heard, heard : int, float
        The worker whose gradients weigh least in the steps, and how much, as a share of an equal
        weight: 1 where all count alike.
    """

    predicted: float
    idle: float
    wasted: float
    least_heard: int
    heard: float

    @classmethod
    def of(
        cls, standing: TunedRecipe, demand: StepComplexity | None, differ: bool, times: AnyTimes | None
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
