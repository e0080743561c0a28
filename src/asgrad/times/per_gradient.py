"""The condition that draws a separate duration for each gradient of a job."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from asgrad.times.base import Clock
from asgrad.times.conditions import Condition


@dataclass(frozen=True)
class PerGradient(Condition):
    """Each gradient of a job, such as each local step, draws its own duration.

    By default, a job of K gradients takes K times as long as its first gradient. With this
    condition it takes the sum of K draws, so random job times vary √K times less. `Mixture` and
    `Phases` then also apply to each gradient. Jobs of one gradient do not change.
    """

    name: ClassVar[str] = "per-gradient"
    about: ClassVar[str] = "the gradients of a job"

    def add_to(self, clock: Clock, n_workers: int) -> Clock:
        """Return `clock` with one draw per gradient."""
        return clock._replace(per_gradient=True)
