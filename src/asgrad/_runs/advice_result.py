"""Result records of `advise`."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from asgrad._runs.stepsize_selection import BASELINE, MEASURES, Measure


@dataclass(frozen=True)
class TimeToTarget:
    """The time that a recipe needs to reach the target at its best stepsize.

    Attributes
    ----------
    recipe : str
        The recipe with its parameters, as accepted by `simulate`, `compare` and `train`.
    stepsize : float
        The stepsize that reached the target first; NaN if every stepsize diverged.
    time : float
        Median time to target over seeds, in seconds; infinity if the runs ended earlier.
    least, most : float
        Minimum and maximum time over seeds.
    n_seeds : int
        Number of seeds. Recipes that were slow in the first tuning round have fewer.
    """

    recipe: str
    stepsize: float
    time: float
    least: float
    most: float
    n_seeds: int


@dataclass(frozen=True)
class RankedRecipe(TimeToTarget):
    """A recipe's time to target, with its theoretical prediction and worker statistics.

    Attributes
    ----------
    predicted : float
        Seconds within which a theorem guarantees the target. NaN if no theorem applies; infinity if
        the method would wait forever for a worker that has left.
    idle : float
        Fraction of worker time spent idle.
    wasted : float
        Fraction of gradients that no step uses.
    least_heard : int
        The worker whose gradients have the smallest total weight in the steps.
    heard : float
        That weight relative to the mean over workers; 1 if all workers contribute equally.
    """

    predicted: float
    idle: float
    wasted: float
    least_heard: int
    heard: float


@dataclass(frozen=True, eq=False, repr=False)
class AdviceResult:
    """The method that `advise` recommends, with the ranking and the reasons behind it.

    The subclass `asgrad.Advice` documents the fields. Their names are public and cannot change.
    """

    best: RankedRecipe
    ranking: tuple[RankedRecipe, ...]
    limit: float
    gain: float
    paces: np.ndarray
    reasons: tuple[str, ...]
    assumptions: tuple[str, ...]
    target: float
    measure: str

    @property
    def baseline(self) -> RankedRecipe:
        """The entry of `ranking` for synchronous SGD."""
        return next(choice for choice in self.ranking if choice.recipe == BASELINE)

    @property
    def judged(self) -> Measure:
        """The metric that `target` refers to."""
        return MEASURES[self.measure]
