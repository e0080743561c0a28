"""The length of the runs in a comparison, and the times at which they are evaluated."""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np

from asgrad._compat.class_members import renamed_members
from asgrad.engine.replay.plan import model_times
from asgrad.errors import AsgradError, check_integer, check_positive
from asgrad.kernels.timestamps import latest_tied
from asgrad.trace import Trace

_MIN_EVALUATIONS = 6  # of a shortened run, so that its curve can be smoothed


@renamed_members(most_moments="max_evaluations")
@dataclass(frozen=True)
class Horizon:
    """The length of every run in a comparison, and how often it is evaluated.

    Attributes
    ----------
    steps : int or None
        Limit in server steps.
    until_time : float or None
        Limit in seconds of virtual time.
    evaluations : int
        Number of evaluations after the initial one.
    """

    steps: int | None
    until_time: float | None
    evaluations: int

    def moments(self, trace: Trace) -> tuple[np.ndarray, np.ndarray]:
        """Return the steps at which `trace` is evaluated, and their times in seconds.

        With a time limit, evaluations are evenly spaced in time and common to all methods and
        seeds. Each uses the latest model at that time, so a step may repeat. With only a step
        limit, they are evenly spaced in steps.
        """
        if self.until_time is None:
            count = min(self.evaluations, trace.n_steps)
            steps = np.linspace(0, trace.n_steps, count + 1).round().astype(np.int64)
            return steps, model_times(trace, steps)
        times = np.linspace(0.0, self.until_time, self.evaluations + 1)
        # As in the event loop, times that differ only by rounding are simultaneous.
        steps = np.searchsorted(trace.step_times, latest_tied(times), side="right")
        steps[0] = 0
        return steps, times

    def shortened(self, seconds: float) -> Horizon:
        """Return the start of this horizon, up to its first evaluation at or after `seconds`.

        A horizon with a step limit stays as it is, because its steps take any time.
        """
        if self.steps is not None or not seconds < (self.until_time or 0.0):
            return self
        assert self.until_time
        n = max(math.ceil(seconds / self.until_time * self.evaluations - 1e-9), _MIN_EVALUATIONS)
        return (
            Horizon(None, self.until_time * n / self.evaluations, n)
            if n < self.evaluations
            else self
        )

    def checked(self) -> Horizon:
        """Return a copy with plain Python numbers; raise if the limits are invalid or missing."""
        steps, time = self.steps, self.until_time
        if steps is None and time is None:
            raise AsgradError("compare: a limit is required; pass until_time or steps.")
        return Horizon(
            None if steps is None else check_integer("compare", "steps", steps, minimum=0),
            None if time is None else check_positive("compare", "until_time", time, zero=True),
            check_integer("compare", "evaluations", self.evaluations, minimum=1),
        )

    @property
    def max_evaluations(self) -> int:
        """The maximum number of evaluations per run, including the initial one."""
        if self.until_time is None and self.steps is not None:
            return min(self.evaluations, self.steps) + 1
        return self.evaluations + 1

    @property
    def words(self) -> str:
        """The length of the runs as text, such as "600 s, evaluated every 10 s"."""
        if self.until_time is None:
            return f"{self.steps} steps, evaluated {min(self.evaluations, self.steps or 1)} times"
        interval = self.until_time / self.evaluations
        limit = "" if self.steps is None else f" or {self.steps} steps"
        return f"{self.until_time:g} s{limit}, evaluated every {interval:.3g} s"
