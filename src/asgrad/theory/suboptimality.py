"""How far f is above its least value along a run, for theorems on convex f."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from asgrad.engine.replay import Result
from asgrad.theorems import DRAWN, LAST
from asgrad.trace import Trace
from asgrad.trace.sequences import arrivals, assignments

_ROUNDING = 64 * np.finfo(np.float64).eps


class Mean(NamedTuple):
    """What was measured, the mean over the seeds, and its standard error; NaN for a single one."""

    value: float
    error: float

    @property
    def least(self) -> float:
        """Return what it surely is: less by four standard errors, where there is one."""
        return self.value - 4 * self.error if self.error > 0 else self.value

    @classmethod
    def of(cls, lanes: np.ndarray) -> Mean:
        """Return it from a number a seed."""
        error = lanes.std(ddof=1) / np.sqrt(lanes.size) if lanes.size > 1 else np.nan
        return cls(float(lanes.mean()), float(error))


def above(loss: np.ndarray, f_star: float) -> np.ndarray:
    """Return f − f*; 0 where that is what rounding makes of them, below which bounds may lie."""
    found: np.ndarray = loss - f_star
    return np.where(np.abs(found) <= _ROUNDING * abs(f_star), 0.0, found)


class Models:
    """The models whose f theorems are about: where the gradients of some steps were taken, and x_T.

    Raises
    ------
    TraceError
        If not every arrival is a step that is answered by one job.
    """

    def __init__(self, trace: Trace, steps: np.ndarray):
        assignments(trace)
        self.steps = np.append(arrivals(trace).read_step[steps], trace.n_steps)
        """Where f must be evaluated."""

    def excess(self, result: Result, counts: np.ndarray, f_star: float) -> dict[str, Mean]:
        """Return what theorems bound, by its name; `counts` are the factors of the steps."""
        found = above(result.loss[np.searchsorted(result.steps, self.steps)], f_star)
        drawn = np.average(found[:-1], axis=0, weights=counts)
        return {DRAWN: Mean.of(drawn), LAST: Mean.of(found[-1])}
