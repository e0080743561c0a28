"""Waiting times and staleness statistics of an elastic run.

x is the model, v a view, and M the largest norm of an update direction.

Norm-bounded elastic scheduling. Each layer of a view lacks at most the last τ steps. So x_t − v is
a sum of τ partial steps, each of norm at most γM, and B ≤ τM. For β > 0 a worker waits for all
steps but the last, so τ ≤ 1. Otherwise τ is less than `max_outstanding`. Rounding adds about 10⁻⁷
‖x‖/γ per step in single precision.

Variance-bounded elastic scheduling. In the late layers, x_t − v = γ(g_i − ḡ), the difference
between the worker's last gradient and the mean. With IID data, gradients differ by noise, at most σ
in mean square, and by their views. Two views are at most 2γB apart, so for γ ≤ 1/(6L) the true
gradients differ by at most 2LγB ≤ B/3. Hence B ≤ σ + B/3, so B ≤ 3σ/2, within the stated 3σ. With
heavy-ball momentum the steps differ by the same amount, and with Nesterov momentum by at most twice
as much. Adaptive optimizers have no bound. asgrad measures σ as the run's largest ‖g_i − ḡ‖, so
B = σ when all layers are late.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import numpy as np

from asgrad.errors import pluralize
from asgrad.training.elastic.rules import Rule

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
