"""Measurement of the suboptimality f − f* along a run, for theorems on convex objectives."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from asgrad.engine.replay import Result
from asgrad.methods.theorems import DRAWN, LAST
from asgrad.trace import Trace
from asgrad.trace.sequences import arrivals, assignments

_ROUNDING = 64 * np.finfo(np.float64).eps


class Estimate(NamedTuple):
    """A mean over seeds and its standard error, which is NaN for a single seed."""

    value: float
    error: float

    @property
    def lower_limit(self) -> float:
        """The mean minus four standard errors, or the mean if there is no error estimate."""
        return self.value - 4 * self.error if self.error > 0 else self.value

    @classmethod
    def of(cls, values: np.ndarray) -> Estimate:
        """Return the mean and standard error of one value per seed."""
        error = values.std(ddof=1) / np.sqrt(values.size) if values.size > 1 else np.nan
        return cls(float(values.mean()), float(error))


def suboptimality(loss: np.ndarray, f_star: float) -> np.ndarray:
    """Return f − f*, or 0 within rounding error, because a valid bound can be below that error."""
    gap: np.ndarray = loss - f_star
    return np.where(np.abs(gap) <= _ROUNDING * abs(f_star), 0.0, gap)


class ConvexIterates:
    """The iterates that convex theorems bound: the models read by selected steps, and x_T.

    Raises
    ------
    TraceError
        Unless each arrival causes exactly one step and one new job.
    """

    def __init__(self, trace: Trace, steps: np.ndarray):
        assignments(trace)
        self.steps = np.append(arrivals(trace).read_step[steps], trace.n_steps)
        """The steps at which f must be evaluated."""

    def excess(self, result: Result, counts: np.ndarray, f_star: float) -> dict[str, Estimate]:
        """Return the measured f − f* as a weighted mean over the selected models, and at x_T.

        The keys are DRAWN and LAST, as in `Theorem.bounds`. `counts` are the weights of the steps.
        """
        gaps = suboptimality(result.loss[np.searchsorted(result.steps, self.steps)], f_star)
        weighted = np.average(gaps[:-1], axis=0, weights=counts)
        return {DRAWN: Estimate.of(weighted), LAST: Estimate.of(gaps[-1])}
