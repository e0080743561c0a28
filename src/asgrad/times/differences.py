"""The condition that a recipe implies if its downloads hold only the changes of the model."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from asgrad.times.base import Clock
from asgrad.times.conditions import Condition


@dataclass(frozen=True)
class Differences(Condition):
    """A worker downloads the difference of each step that it lacks, or else the smaller model.

    Parameters
    ----------
    first : float
        The size of the download to a worker without a model, relative to the usual download.
    sizes : tuple of float
        The relative sizes of the differences of consecutive steps, which repeat.
    """

    first: float
    sizes: tuple[float, ...]

    name: ClassVar[str] = "differences"
    about: ClassVar[str] = "the sizes of downloads"

    def add_to(self, clock: Clock, n_workers: int) -> Clock:
        """Return `clock` with these sizes."""
        return clock._replace(differences=(self.first, *self.sizes))
