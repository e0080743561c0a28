"""The median of a quantity over seeds, with the interval of the comparison protocol."""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np
from numpy.typing import ArrayLike

from asgrad._base.encoding import printable
from asgrad.experiments.statistics import bound_median, bound_speedups

_MAX_PRINTED = 1e6  # larger ratios are dominated by rounding errors


@dataclass(frozen=True)
class Estimate:
    """A measured value and its 95% interval.

    Attributes
    ----------
    value : float
        The median over the seeds, or a bound on it; NaN if too many seeds have no value.
    interval : tuple of two floats, or None
        The sign test's interval of the median; None with fewer than six seeds.
    bound : str
        "≥" or "≤" if `value` is only a bound; else empty.
    """

    value: float
    interval: tuple[float, float] | None
    bound: str = ""

    @classmethod
    def from_seeds(cls, values: ArrayLike, highs: ArrayLike | None = None) -> Estimate:
        """Return the median of one value per seed.

        If the values are known only within bounds, `values` are the lower and `highs` the upper
        ones. NaN stands for an unknown value, and widens the interval on both sides.

        >>> print(Estimate.from_seeds([1.2, 1.1, 1.5, 1.3, 1.4, 1.3]))
        1.3 (1.1 to 1.5)
        """
        lower = np.array(values, float)
        upper = lower if highs is None else np.array(highs, float)
        low, high, interval = bound_median(
            np.where(np.isnan(lower), -np.inf, lower), np.where(np.isnan(upper), np.inf, upper)
        )
        if low == high:
            return cls(low, interval)
        if math.isfinite(low) and (low > 0 or not math.isfinite(high)):
            return cls(low, interval, "≥")
        return cls(high, interval, "≤") if math.isfinite(high) else cls(math.nan, interval)

    @classmethod
    def from_ratios(cls, numerators: ArrayLike, denominators: ArrayLike) -> Estimate:
        """Return the median of the ratios of two quantities, paired by seed. ∞/∞ is unknown."""
        with np.errstate(divide="ignore", invalid="ignore"):
            return cls.from_seeds(np.divide(numerators, denominators))

    @classmethod
    def from_times(
        cls, baseline: ArrayLike, times: ArrayLike, baseline_end: ArrayLike, end: ArrayLike
    ) -> Estimate:
        """Return the median speedup `baseline` / `times` of two times to target, paired by seed.

        An infinite time marks a run that missed the target. It is only known to exceed the length
        of that run, `baseline_end` or `end`.
        """
        return cls.from_seeds(*bound_speedups(times, baseline, end, baseline_end))

    @classmethod
    def exact(cls, value: float) -> Estimate:
        """Return a value that does not depend on a seed."""
        return cls(value, None if math.isnan(value) else (value, value))

    def is_within(self, at_least: float = -math.inf, at_most: float = math.inf) -> bool | None:
        """Return whether the interval is inside or outside a range; None if it is partly inside."""
        if self.interval is None:
            return None
        low, high = self.interval
        if at_least <= low and high <= at_most:
            return True
        return False if high < at_least or low > at_most else None

    @printable
    def __str__(self) -> str:
        """Return the value with its interval, such as "1.3 (1.1 to 1.5)"."""
        text = f"{self.bound} {format_number(self.value)}".lstrip()
        if self.interval is None or math.isnan(self.value):
            return text
        low, high = map(format_number, self.interval)
        return text if low == high else f"{text} ({low} to {high})"


def format_number(value: float) -> str:
    """Return a value with three significant digits, or as an integer from 1000 on."""
    if not math.isfinite(value):
        return "n/a" if math.isnan(value) else "∞" if value > 0 else "-∞"
    if value >= _MAX_PRINTED:
        return "> 10⁶"
    return f"{value:.0f}" if value >= 1e3 else f"{value:.3g}"
