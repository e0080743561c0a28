"""The largest stepsize that a method's theorems allow, and the conditions that it cannot meet."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Callable, Sequence
from typing import NamedTuple

from asgrad.methods.theorems import Guarantee
from asgrad.methods.theorems.theorem import IID_CONDITION, TheoremCondition

_DECIMALS = range(-30 * 900, 30 * 900)  # indices of the numbers with three digits, 900 per decade


class StepsizeLimit(NamedTuple):
    """How a run relates to the most permissive theorem of its method."""

    bound: Guarantee
    """That theorem's bound at the stepsize of the run."""
    largest: float
    """The largest stepsize that it allows, rounded down to three digits; infinite without limit."""
    unmet: list[TheoremCondition]
    """The conditions that fail, and that a smaller stepsize does not repair."""

    @property
    def is_exceeded(self) -> bool:
        """Whether the stepsize of the run is too large."""
        return any(not c.holds and c not in self.unmet for c in self.bound.conditions)


def find_stepsize_limit(
    get_bounds: Callable[[float], Sequence[Guarantee]], stepsize: float
) -> StepsizeLimit:
    """Return the limit for a run at `stepsize`; `get_bounds` evaluates its theorems at any other.

    Of the theorems with the fewest unmet conditions, it takes the one that allows the most. If the
    data is not IID, it prefers a theorem for such data. The search is a bisection, because a user's
    conditions can be any increasing functions.
    """
    smallest = get_bounds(_to_decimal(_DECIMALS[0]))

    def list_unmet(bound: Guarantee) -> list[TheoremCondition]:
        small = next(other for other in smallest if other.theorem == bound.theorem)
        pairs = zip(bound.conditions, small.conditions, strict=True)
        return [condition for condition, other in pairs if not (condition.holds or other.holds)]

    def rank(bound: Guarantee) -> tuple[int, bool]:
        unmet = list_unmet(bound)
        return len(unmet), any(condition.formula == IID_CONDITION for condition in unmet)

    best = min(map(rank, smallest))

    def list_allowing(bounds: Sequence[Guarantee]) -> list[Guarantee]:
        return [
            bound
            for bound in bounds
            if sum(not c.holds for c in bound.conditions) == len(list_unmet(bound))
            and rank(bound) <= best
        ]

    n_allowed = bisect_left(
        _DECIMALS, True, key=lambda index: not list_allowing(get_bounds(_to_decimal(index)))
    )
    largest = _to_decimal(_DECIMALS[n_allowed - 1])
    bounds, theorem = get_bounds(stepsize), list_allowing(get_bounds(largest))[0].theorem
    bound = next(iter(list_allowing(bounds) or (b for b in bounds if b.theorem == theorem)))
    largest = largest if n_allowed < len(_DECIMALS) else math.inf
    return StepsizeLimit(bound, largest, list_unmet(bound))


def _to_decimal(index: int) -> float:
    exponent, digits = divmod(index, 900)
    return float(f"{100 + digits}e{exponent - 2}")
