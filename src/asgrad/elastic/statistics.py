"""How long workers waited in rounds, and how far their views were from the model."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import numpy as np

from asgrad.elastic.rules import Rule
from asgrad.errors import pluralize

if TYPE_CHECKING:
    from asgrad.theory import Consistency


@dataclass(frozen=True, eq=False, repr=False)
class Rounds:
    """A run in rounds, by step and worker.

    Attributes
    ----------
    rule : Rule
    waited : numpy.ndarray
        float64 of shape (n_steps, n_workers): seconds that forward passes waited for layers.
    late : numpy.ndarray
        Likewise, the share of the layers that were used although a step was missing in them.
    apart : numpy.ndarray
        Likewise, ‖x_t − v‖/γ: x_t is the model with all steps before t, v what the worker used.
        NaN, like M, where that was not measured.
    behind : int
        τ, how many steps a layer that was used lacked at most.
    gradient : float
        M, the longest direction of a step.
    deviation : float
        σ, the farthest that a worker's gradient was from the mean of all; NaN where nobody measured
        it.
    rounding : float
        By how many stepsizes rounding may move the model in a step, nearly: more than nothing in
        single precision, where a stepsize is small.
    is_linear : bool
        Whether steps differ as much as their gradients do, as those of SGD: others may be long
        however short a gradient is, and σ says nothing of them.
    """

    rule: Rule
    waited: np.ndarray
    late: np.ndarray
    apart: np.ndarray
    behind: int
    gradient: float
    deviation: float
    rounding: float = field(default=0.0, kw_only=True)
    is_linear: bool = field(default=True, kw_only=True)

    @property
    def consistency(self) -> Consistency:
        """The constant B of elastic consistency as measured, and its bound."""
        from asgrad.theory import Consistency  # not with this module, which every process imports

        if self.rule.substitutes and not self.is_linear:
            bound, formula = np.inf, "steps by two gradients may differ by more than these do"
        elif self.rule.substitutes:
            bound, formula = 3.0 * self.deviation, "3σ"
        else:
            bound, formula = self.behind * self.gradient, "τ M"
        rounding = self.behind * self.rounding
        formula += " and rounding" if rounding > 1e-3 * bound else ""
        return Consistency(
            measured=float(self.apart.max(initial=0.0)),
            typical=_root_mean_square(self.apart),
            model=0.0,
            gradient=self.gradient,
            bound=bound + rounding,
            formula=formula,
            mixing_time=np.inf if self.rule.substitutes else self.behind + 1,
        )

    def __repr__(self) -> str:
        """What it is, in one line."""
        n_steps, n_workers = self.apart.shape
        return (
            f"<{type(self).__name__} of {self.rule.label}: {pluralize(n_workers, 'worker')}, "
            f"{pluralize(n_steps, 'step')}, {_mean(self.late):.1%} of the layers late, "
            f"{self.waited.sum():.3g} s waited>"
        )


def _mean(numbers: np.ndarray) -> float:
    """Return the mean; of nothing 0."""
    return float(numbers.mean()) if numbers.size else 0.0


def _root_mean_square(numbers: Any) -> float:
    """Return the root of the mean square; of nothing 0."""
    return float(np.sqrt(_mean(np.square(numbers))))
