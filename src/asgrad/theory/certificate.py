"""Certificates: what a run achieved, beside what theorems promise for it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

import numpy as np

from asgrad.theorems import Constants, Promise
from asgrad.theory.consistency import Consistency
from asgrad.theory.suboptimality import Mean
from asgrad.theory.variation import Variation

_WHY_LESS = (
    "  less than was measured, though all conditions hold: a constant may be larger along the run "
    "than at the points where it was found; and a bound is on the mean over all noise, of which a "
    "seed is one draw"
)


@dataclass(frozen=True, eq=False)
class Certificate:
    """What a run achieved, and what theorems promise for it.

    Attributes
    ----------
    measured : float
        The mean of ‖∇f(x_t)‖² over the evaluated t < T, and over the seeds. Where a rule changes
        stepsizes, x_t counts by the factors of step t, as in the theorems about such rules; where
        jobs are several gradients, by their number. NaN of a run that cannot be computed again,
        since its threads read what others were writing.
    error : float
        Its standard error over the seeds; NaN for a single one.
    n_evaluated, n_steps : int
        How many models were evaluated, of T.
    stepsize : float
    rates : tuple of Promise
        One a theorem: first those whose conditions hold.
    left_out : tuple of str
        Theorems that say nothing of this run, and why.
    constants : Constants
    consistency : Consistency, optional
        How far views were from the model, over all seeds.
    excess : dict of str to Mean
        How far f was above f*, with standard errors, where a theorem bounds that.
    variation : Variation, optional
        σ²_{k,τ} and ν² of Theorem 1.
    """

    measured: float
    error: float
    n_evaluated: int
    n_steps: int
    stepsize: float
    rates: tuple[Promise, ...]
    left_out: tuple[str, ...]
    constants: Constants
    consistency: Consistency | None
    variation: Variation | None = field(default=None, repr=False)
    excess: Mapping[str, Mean] = field(default_factory=dict, repr=False)

    def slack(self, rate: Promise) -> float:
        """Return how many times larger a bound is than what was measured of what it bounds."""
        measured = self._measured(rate).value
        return rate.value / measured if measured > 0 else np.inf

    def _measured(self, rate: Promise) -> Mean:
        """Return what was measured of what a theorem bounds."""
        return self.excess.get(rate.theorem.bounds, Mean(self.measured, self.error))

    @property
    def violated(self) -> list[Promise]:
        """Bounds that the run breaks though all conditions hold: there should be none.

        Those that leave constant factors out cannot be broken. Of several seeds four standard
        errors are allowed for; a bound is on the mean over all noise, and one seed is one draw.
        """
        return [
            rate
            for rate in self.rates
            if rate.holds
            and not rate.theorem.up_to_constants
            and self._measured(rate).least > rate.value * (1 + 1e-9)
        ]

    def __str__(self) -> str:
        """What was measured, and every theorem with its terms and conditions."""
        error = "" if np.isnan(self.error) else f" ± {self.error:.1g}"
        known = self.n_evaluated > 0
        lines = [
            f"mean ‖∇f(x_t)‖² = {self.measured:.4g}{error} over {self.n_evaluated} of "
            f"{self.n_steps} steps, stepsize {self.stepsize:.4g}"
            if known
            else "mean ‖∇f(x_t)‖² is not known: threads read what others were writing, so that "
            f"nobody can compute the run again; {self.n_steps} steps, stepsize {self.stepsize:.4g}",
            *([str(self.consistency)] if self.consistency else []),
            *([str(self.variation)] if self.variation and not self.variation.is_whole else []),
        ]
        for rate in self.rates:
            head, *rest = str(rate).splitlines()
            bounds = rate.holds and not rate.theorem.up_to_constants
            if bounds and self.slack(rate) < 1 - 1e-9:
                rest.append(_WHY_LESS)
            says = "promised" if rate.holds else "no promise, since a condition fails:"
            slack = f": {self.slack(rate):.3g} times what was measured" if known else ""
            lines += [f"{says} {head}{slack}", *rest]
        return "\n".join([*lines, *(f"says nothing here: {text}" for text in self.left_out)])
