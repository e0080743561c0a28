"""Stop criteria of a training run, and the reasons for stopping."""

from __future__ import annotations

import math
from dataclasses import dataclass
from enum import StrEnum
from functools import partial
from typing import Any

from asgrad.errors import check_integer, check_positive


class StopReason(StrEnum):
    """The reason why a training run stopped."""

    STEPS = "steps"
    JOBS = "jobs"
    GRADIENTS = "gradients"
    TIME = "time"
    BUDGET = "budget"
    TARGET = "target"
    CALLBACK = "callback"
    DIVERGED = "diverged"
    TOO_FEW_WORKERS = "too few workers"
    MISSING_DATA = "missing data"
    INTERRUPTED = "interrupted"


LIMITS = StopReason.STEPS, StopReason.JOBS, StopReason.GRADIENTS, StopReason.TIME


@dataclass(frozen=True)
class StopCriteria:
    """The limits of a run and its evaluation interval. Limits that are not set are infinite."""

    steps: float
    jobs: float
    until_time: float
    target: float | None
    evaluate_every: float
    max_nonfinite: float
    gradients: float = math.inf
    """Every job has a gradient, so `jobs` is at most this limit."""

    @property
    def limits(self) -> dict[str, Any]:
        """The finite limits, as keyword arguments for `simulate`."""
        limits = {"steps": self.steps, "jobs": self.jobs, "until_time": self.until_time}
        limits["gradients"] = self.gradients
        return {name: limit for name, limit in limits.items() if limit < math.inf}

    @property
    def has_limit(self) -> bool:
        """Whether the run has a limit or a target. Otherwise it ends when its workers leave."""
        return bool(self.limits) or self.target is not None

    @classmethod
    def checked(
        cls,
        steps: int | None,
        jobs: int | None,
        until_time: float | None,
        target: float | None,
        evaluate_every: float | None,
        max_nonfinite: int | None,
        gradients: int | None = None,
    ) -> StopCriteria:
        """Validate the options of `train` with these names. None sets no limit."""
        positive = partial(check_positive, "train")
        count = partial(check_integer, "train", minimum=0)
        n_gradients = math.inf if gradients is None else count("gradients", gradients)
        return cls(
            math.inf if steps is None else count("steps", steps),
            min(math.inf if jobs is None else count("jobs", jobs), n_gradients),
            math.inf if until_time is None else positive("until_time", until_time),
            None if target is None else positive("target", target),
            math.inf if evaluate_every is None else positive("evaluate_every", evaluate_every),
            math.inf if max_nonfinite is None else count("max_nonfinite", max_nonfinite),
            n_gradients,
        )
