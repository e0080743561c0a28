"""The condition that a recipe implies if its workers keep their own model."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from asgrad.times.base import Clock
from asgrad.times.conditions import Condition
from asgrad.times.links import Links


@dataclass(frozen=True)
class Overlap(Condition):
    """Workers compute while their messages travel, and the messages hold parts of the model.

    Parameters
    ----------
    gradients : int
        The gradients of a job that do not wait for its model, or −1 for as many as fit.
    accumulate : int
        Gradients per local step.
    shares : tuple of float
        The size of each fragment's upload, relative to the usual one. A job that reads x_s uploads
        fragment s.
    """

    gradients: int
    accumulate: int
    shares: tuple[float, ...]

    name: ClassVar[str] = "overlap"
    about: ClassVar[str] = "the workers' own models"

    def add_to(self, clock: Clock, n_workers: int) -> Clock:
        """Return `clock` with these settings, and with links that take no time if it has none."""
        clock = clock if clock.links.size else Links().add_to(clock, n_workers)
        return clock._replace(
            overlap=self.gradients, accumulate=self.accumulate, shares=np.array(self.shares, float),
            per_gradient=clock.per_gradient or self.gradients < 0,
        )  # fmt: skip
