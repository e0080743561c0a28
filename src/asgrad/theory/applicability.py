"""The theorems that apply to a run, or the stepsize at which one would."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from decimal import ROUND_FLOOR, Context
from typing import NamedTuple

from asgrad._base.encoding import printable
from asgrad.errors import AsgradError
from asgrad.methods.theorems import Guarantee

_PROBES = (1.0, 0.5, 0.25)  # multiples of the stepsize at which conditions are evaluated


class Applicability(NamedTuple):
    """The theorems that apply to a run, or else the largest stepsize at which one would apply."""

    stepsize: float
    theorems: list[str]
    """Sources of the theorems whose conditions hold."""
    largest_stepsize: float | None = None
    """If none applies: the largest stepsize at which one would, rounded down to three digits."""
    nearest_theorem: str | None = None
    """Source of the theorem that applies at `largest_stepsize`."""
    is_vacuous: bool = False
    """Whether theorems apply, but each of their bounds exceeds the initial value."""
    unmet: str = ""
    """The sentence on the assumptions that the problem violates, if any."""

    @printable
    def __str__(self) -> str:
        """Return the summary as one sentence."""
        if self.unmet:
            return self.unmet
        if self.theorems:
            return (
                f"Theorems that apply at stepsize {self.stepsize:.3g}: {'; '.join(self.theorems)}."
                + " Every bound is vacuous: it exceeds the initial value." * self.is_vacuous
            )
        prefix = f"No theorem applies at stepsize {self.stepsize:.3g}"
        if self.largest_stepsize is None:
            return f"{prefix}, and no smaller stepsize was found at which one would."
        return (
            f"{prefix}; the largest stepsize at which one would is {self.largest_stepsize:g} "
            f"({self.nearest_theorem})."
        )


def assess_bounds(
    bounds: Sequence[Guarantee], stepsize: float, get_bounds: Callable[[float], Sequence[Guarantee]]
) -> Applicability:
    """Return which theorems apply to a run, or the largest stepsize at which one would.

    Every condition of a theorem is a polynomial of degree at most two in the stepsize, so three
    evaluations determine it and its root.

    Parameters
    ----------
    bounds : sequence of Guarantee
        Bounds of all candidate theorems at `stepsize`.
    stepsize : float
        Stepsize of the run.
    get_bounds : callable
        Returns the bounds at another stepsize. It is called twice if no theorem applies.

    Returns
    -------
    Applicability
    """
    applying = [b.theorem.source for b in bounds if b.holds and math.isfinite(b.value)]
    failing = [bound for bound in bounds if not bound.holds]
    if applying or not failing:
        return Applicability(stepsize, list(dict.fromkeys(applying)))
    try:
        probes = [get_bounds(stepsize * factor) for factor in _PROBES[1:]]
    except AsgradError:
        return Applicability(stepsize, [])
    best_factor, best_source = 0.0, None
    for bound in failing:
        matches = [next((b for b in probe if _is_same(b, bound)), None) for probe in probes]
        evaluations = [bound, *(match for match in matches if match is not None)]
        if len(evaluations) < len(_PROBES):
            continue
        factor = min(
            _solve_condition([condition.left - condition.right for condition in conditions])
            for conditions in zip(*(b.conditions for b in evaluations), strict=True)
            if not conditions[0].holds
        )
        if factor > best_factor:
            best_factor, best_source = factor, bound.theorem.source
    if best_source is None:
        return Applicability(stepsize, [])
    rounded = Context(prec=3, rounding=ROUND_FLOOR).create_decimal(best_factor * stepsize)
    return Applicability(stepsize, [], float(rounded), best_source)


def _is_same(first: Guarantee, second: Guarantee) -> bool:
    """Return True if two bounds come from the same theorem with the same conditions."""
    formulas = [[condition.formula for condition in b.conditions] for b in (first, second)]
    return first.theorem.source == second.theorem.source and formulas[0] == formulas[1]


def _solve_condition(violations: list[float]) -> float:
    """Return the multiple of the stepsize at which a failing condition starts to hold, or 0.

    `violations` are its left side minus its right side at the multiples in `_PROBES`.
    """
    full, half, quarter = violations
    # Coefficients of a t² + b t + c through the three points.
    a = 8 * (full - 3 * half + 2 * quarter) / 3
    b = 2 * (full - half) - 1.5 * a
    c = full - a - b
    if not (c < 0 and full > half):  # it also fails at stepsize 0, or a value is NaN
        return 0.0
    return -2 * c / (b + math.sqrt(max(b * b - 4 * a * c, 0.0)))  # stable also for a = 0
