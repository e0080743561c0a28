"""The constants of a problem that theorems speak of, each with how it was got."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from asgrad.errors import AsgradError, as_number, unknown_name_error

NAN = float("nan")


@dataclass(frozen=True)
class Source:
    """How a constant was got.

    Attributes
    ----------
    how : str
        In a few words: by which means, and at which points.
    n_samples : int
        How many stochastic gradients it is estimated from; 0 where none were drawn.
    error : float
        Standard error of the estimate; 0 for what is exact, NaN where it is not known.
    """

    how: str
    n_samples: int = 0
    error: float = 0.0


_GIVEN = Source("given")
_UNKNOWN = Source("not known", error=NAN)


@dataclass(frozen=True, eq=False, repr=False)
class Constants:
    """What theorems ask of a problem f = (1/n) Σ f_i; what is not known is NaN.

    Attributes
    ----------
    smoothness : float
        L, a smoothness constant of every f_i.
    variance : float
        σ², the largest of the workers' variances E‖g_i(x; ξ) − ∇f_i(x)‖².
    heterogeneity : float
        ζ², the largest ‖∇f_i(x) − ∇f(x)‖².
    gradient_bound : float
        G, the largest ‖∇f_i(x)‖.
    f_start, f_star : float
        f(x_0), and f*, the least value of f.
    distance : float
        R_0, the distance from x_0 to a minimiser.
    strong_convexity : float
        μ.
    variances, heterogeneities : numpy.ndarray
        σ² and ζ² of every worker, float64 of shape (n_workers,); empty where not known.
    sources : dict of str to Source
        By the name of the constant.

    Examples
    --------
    >>> Constants(smoothness=2.0).replace(f_start=3.0, f_star=1.0).gap
    2.0
    """

    smoothness: float = NAN
    variance: float = NAN
    heterogeneity: float = NAN
    gradient_bound: float = NAN
    f_start: float = NAN
    f_star: float = NAN
    distance: float = NAN
    strong_convexity: float = NAN
    variances: np.ndarray = field(default_factory=lambda: np.zeros(0))
    heterogeneities: np.ndarray = field(default_factory=lambda: np.zeros(0))
    sources: Mapping[str, Source] = field(default_factory=dict)

    def __post_init__(self) -> None:
        for name in SYMBOLS:
            number = as_number("constants", name, getattr(self, name))
            if not (np.isnan(number) or name in _ANY_SIGN or number >= 0):
                raise AsgradError(f"constants: {name} must be >= 0, got {number:g}.")
            object.__setattr__(self, name, number)
        above = self.f_start - self.f_star
        if above < -1e-9 * max(abs(self.f_start), 1.0):  # an f* that was computed is rounded
            raise AsgradError(
                f"constants: f_star must be at most f_start, since it is f's least value, got "
                f"f_star={self.f_star:g} and f_start={self.f_start:g}."
            )

    @property
    def gap(self) -> float:
        """F0 = f(x_0) − f*."""
        return max(self.f_start - self.f_star, 0.0)  # in this order NaN stays

    def replace(self, **values: Any) -> Constants:
        """Return the constants with some given by you, for instance replace(f_star=0.0).

        A constant over all workers that is given takes the place of what was known of each.

        Raises
        ------
        AsgradError
            If there is no constant of that name, or a value is refused.
        """
        for name in values:
            if name not in SYMBOLS:
                raise unknown_name_error("constant", name, SYMBOLS)
        for whole, each in (("variance", "variances"), ("heterogeneity", "heterogeneities")):
            if whole in values:
                values[each] = np.zeros(0)
        given = {name: _GIVEN for name in values if name in SYMBOLS}
        return dataclasses.replace(self, **values, sources={**self.sources, **given})

    def source(self, name: str) -> Source:
        """Return how a constant was got."""
        known = not np.isnan(getattr(self, name))
        return self.sources.get(name, _GIVEN) if known else self.sources.get(name, _UNKNOWN)

    def needed(self, name: str) -> float:
        """Return a constant, `gap` as well, that a theorem cannot do without.

        Raises
        ------
        AsgradError
            If it is not known; the error says how to give it.
        """
        lacking = [part for part in _PARTS.get(name, (name,)) if np.isnan(getattr(self, part))]
        if lacking:
            symbols = " and ".join(f"{SYMBOLS[part]} ({part})" for part in lacking)
            remedy = ", ".join(f"{part}=..." for part in lacking)
            raise AsgradError(
                f"constants: {symbols} must be known here, and is not; give it: "
                f"constants.replace({remedy}), on the command line --constants."
            )
        return float(getattr(self, name))

    def rows(self) -> list[tuple[str, str, str, str, str]]:
        """Return name, symbol, value, standard error and source of each, as texts for a table."""
        found = []
        for name, symbol in SYMBOLS.items():
            value, source = getattr(self, name), self.source(name)
            number = "not known" if np.isnan(value) else f"{value:.6g}"
            error = f"{source.error:.1g}" if source.error > 0 else ""
            samples = f", {source.n_samples} samples" if source.n_samples else ""
            remedy = (
                ""
                if not np.isnan(value)
                else f"; give it: replace({name}=...), --constants {name}=..."
            )
            found.append((name, symbol, number, error, f"{source.how}{samples}{remedy}"))
        return found

    def __repr__(self) -> str:
        """What is known, in one line."""
        known = (
            f"{name}={value:.6g}" for name in SYMBOLS if not np.isnan(value := getattr(self, name))
        )
        return f"Constants({', '.join(known)})"

    def __str__(self) -> str:
        """All of them, with their sources, a line each."""
        return "\n".join(
            f"{symbol:<6} {name:<17} {number:>12} {'± ' + error if error else '':<9} {how}"
            for name, symbol, number, error, how in self.rows()
        )


SYMBOLS = {
    "smoothness": "L",
    "variance": "σ²",
    "heterogeneity": "ζ²",
    "gradient_bound": "G",
    "f_start": "f(x_0)",
    "f_star": "f*",
    "distance": "R_0",
    "strong_convexity": "μ",
}
"""How the papers write each constant."""
_ANY_SIGN = ("f_start", "f_star")
_PARTS = {"gap": ("f_start", "f_star")}
