"""Waiting times and staleness statistics of an elastic run."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import numpy as np

from asgrad.elastic.rules import Rule
from asgrad.errors import pluralize

if TYPE_CHECKING:
    from asgrad.theory import Consistency


@dataclass(frozen=True, eq=False, repr=False)
class Rounds:
    """Measured waiting times and staleness of an elastic run, by step and worker.

    Attributes
    ----------
    rule : Rule
        Scheduling rule of the run.
    waited : numpy.ndarray
        float64 of shape (n_steps, n_workers): seconds that each forward pass waited for layers.
    late : numpy.ndarray
        Same shape: fraction of the layers that were used with at least one update missing.
    apart : numpy.ndarray
        Same shape: ‖x_t − v‖/γ, where x_t is the model after all steps before t and v is the view
        that the worker used. NaN if not measured.
    behind : int
        τ, the largest number of updates missing from a layer when it was used.
    gradient : float
        M, the largest norm of an update direction. NaN if not measured.
    deviation : float
        σ, the largest distance between a worker's gradient and the mean gradient. NaN if not
        measured.
    rounding : float
        Estimated rounding error of one step, in units of the stepsize. It matters in single
        precision with small stepsizes.
    is_linear : bool
        Whether updates are linear in the gradient, as in SGD. Otherwise a small gradient can cause
        a large update, and σ gives no bound.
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
        """The measured elastic consistency constant B and its theoretical bound."""
        from asgrad.theory import Consistency  # deferred: every worker imports this module

        if self.rule.substitutes and not self.is_linear:
            bound, formula = np.inf, "no bound for nonlinear optimizers"
        elif self.rule.substitutes:
            bound, formula = 3.0 * self.deviation, "3σ"
        else:
            bound, formula = self.behind * self.gradient, "τ M"
        rounding = self.behind * self.rounding
        formula += " and rounding" if rounding > 1e-3 * bound else ""
        return Consistency(
            measured=float(self.apart.max(initial=0.0)),
            typical=float(np.sqrt(_mean(np.square(self.apart)))),
            model=0.0,
            gradient=self.gradient,
            bound=bound + rounding,
            formula=formula,
            mixing_time=np.inf if self.rule.substitutes else self.behind + 1,
        )

    def __repr__(self) -> str:
        """Return a one-line summary."""
        n_steps, n_workers = self.apart.shape
        return (
            f"<{type(self).__name__} of {self.rule.label}: {pluralize(n_workers, 'worker')}, "
            f"{pluralize(n_steps, 'step')}, {_mean(self.late):.1%} of the layers late, "
            f"{self.waited.sum():.3g} s waited>"
        )


def _mean(values: np.ndarray) -> float:
    """Return the mean, or 0 for an empty array."""
    return float(values.mean()) if values.size else 0.0
