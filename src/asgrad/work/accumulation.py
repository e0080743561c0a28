"""Gradient accumulation: a job is several gradients at one model."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from asgrad.work.base import Work
from asgrad.work.local_steps import check_steps, broadcast_steps


@dataclass(frozen=True)
class Accumulation(Work):
    """A job adds up n gradients, each with rows of its own, at the model that it read.

    As calling `backward` n times before a step does. It is their sum, not their mean: γ is that of
    a batch n times as large, divided by n.

    Parameters
    ----------
    n : int >= 1, or one a worker
        At most 32767.

    References
    ----------
    Textbook rule. Deviations: none.
    """

    n: int | Sequence[int] = 4

    name: ClassVar[str] = "accumulation"
    reference: ClassVar[str] = "textbook rule"

    def __post_init__(self) -> None:
        object.__setattr__(self, "n", check_steps("Accumulation", "n", self.n))

    def gradients(self, n_workers: int) -> np.ndarray:
        """Return n of every worker, int16 of shape (n_workers,)."""
        return broadcast_steps("Accumulation", self.n, n_workers)

    @property
    def local_stepsize(self) -> float:
        """0: a worker stays at the model that it read."""
        return 0.0
