"""Problem constants (L, σ², ζ², ...) and the provenance of each value."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from asgrad._base.encoding import printable
from asgrad.errors import AsgradError, as_number, unknown_name_error

NAN = float("nan")


@dataclass(frozen=True)
class Source:
    """The provenance of a problem constant.

    Attributes
    ----------
    how : str
        Short description of the method and of the points at which the constant was computed.
    n_samples : int
        Number of stochastic gradients in the estimate; 0 if none were sampled.
    error : float
        Standard error of the estimate; 0 for an exact value, NaN if unknown.
    """

    how: str
    n_samples: int = 0
    error: float = 0.0


_GIVEN = Source("given")
_UNKNOWN = Source("unknown", error=NAN)


@dataclass(frozen=True, eq=False, repr=False)
class Constants:
    """The constants of a problem f = (1/n) Σ f_i that theorems use. Unknown values are NaN.

    Attributes
    ----------
    smoothness : float
        L, a smoothness constant of every f_i.
    variance : float
        σ², the largest gradient variance E‖g_i(x; ξ) − ∇f_i(x)‖² of any worker.
    heterogeneity : float
        ζ², the largest ‖∇f_i(x) − ∇f(x)‖².
    gradient_bound : float
        G, the largest ‖∇f_i(x)‖.
    f_start, f_star : float
        The initial loss f(x_0) and the minimum f*.
    distance : float
        R_0, the distance from x_0 to a minimizer.
    strong_convexity : float
        μ, the strong convexity constant.
    variances, heterogeneities : numpy.ndarray
        σ² and ζ² per worker, float64 of shape (n_workers,); empty if unknown.
    sources : dict of str to Source
        The provenance of each constant, by name.
    smoothnesses : numpy.ndarray
        L per worker, like `variances`. `trace_bound` uses each of these three arrays only if its
        maximum equals the overall constant.
    unmet : tuple of (str, str)
        The theorems' assumptions that the problem violates, each with the reason and a remedy. If
        there is one, no bound holds. `estimate_constants` and `certify` check the problem.
    unchecked : tuple of (str, str)
        Likewise, the assumptions that could not be checked. Bounds hold only if they are true.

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
    smoothnesses: np.ndarray = field(default_factory=lambda: np.zeros(0), kw_only=True)
    unmet: tuple[tuple[str, str], ...] = field(default=(), kw_only=True)
    unchecked: tuple[tuple[str, str], ...] = field(default=(), kw_only=True)

    def __post_init__(self) -> None:
        for name in SYMBOLS:
            number = as_number("constants", name, getattr(self, name))
            if not (np.isnan(number) or name in _ANY_SIGN or number >= 0):
                raise AsgradError(f"constants: {name} must be >= 0, got {number:g}.")
            object.__setattr__(self, name, number)
        gap = self.f_start - self.f_star
        if gap < -1e-9 * max(abs(self.f_start), 1.0):  # a computed f* has rounding error
            raise AsgradError(
                "constants: f_star is the minimum of f and must be at most f_start, got "
                f"f_star={self.f_star:g} and f_start={self.f_start:g}."
            )

    @property
    def gap(self) -> float:
        """F0 = f(x_0) − f*."""
        return max(self.f_start - self.f_star, 0.0)  # this argument order propagates NaN

    def replace(self, **values: Any) -> Constants:
        """Return a copy with some constants overridden, for example ``replace(f_star=0.0)``.

        Overriding `smoothness`, `variance` or `heterogeneity` discards its per-worker values.

        Parameters
        ----------
        **values : float
            New values, by the name of the constant.

        Raises
        ------
        AsgradError
            If a name is unknown or a value is invalid.
        """
        for name in values:
            if name not in SYMBOLS:
                raise unknown_name_error("constant", name, SYMBOLS)
        for overall, per_worker in _PER_WORKER.items():
            if overall in values:
                values[per_worker] = np.zeros(0)
        given = {name: _GIVEN for name in values if name in SYMBOLS}
        return dataclasses.replace(self, **values, sources={**self.sources, **given})

    def source(self, name: str) -> Source:
        """Return the provenance of the constant called `name`."""
        known = not np.isnan(getattr(self, name))
        return self.sources.get(name, _GIVEN if known else _UNKNOWN)

    @property
    def _sampling_note(self) -> str:
        """The statement that σ² is a sample mean, or "" if it is not."""
        count = self.source("variance").n_samples if self.variance > 0 else 0
        return f"σ² is sampled from {count} batches per worker" if count else ""

    def needed(self, name: str) -> float:
        """Return the value of a constant that a theorem requires.

        Parameters
        ----------
        name : str
            The name of a constant, or "gap".

        Raises
        ------
        AsgradError
            If the value is unknown. The message explains how to provide it.
        """
        missing = [part for part in _PARTS.get(name, (name,)) if np.isnan(getattr(self, part))]
        if missing:
            symbols = " and ".join(f"{SYMBOLS[part]} ({part})" for part in missing)
            hint = ", ".join(f"{part}=..." for part in missing)
            raise AsgradError(
                f"constants: {symbols} is required but unknown; set it with "
                f"constants.replace({hint}) or --constants."
            )
        return float(getattr(self, name))

    def rows(self) -> list[tuple[str, str, str, str, str]]:
        """Return a row of strings per constant: name, symbol, value, standard error, source."""
        rows = []
        for name, symbol in SYMBOLS.items():
            value, source = getattr(self, name), self.source(name)
            number = "unknown" if np.isnan(value) else f"{value:.6g}"
            error = f"{source.error:.1g}" if source.error > 0 else ""
            samples = f", {source.n_samples} batches per worker" if source.n_samples else ""
            hint = f"; set it with replace({name}=...) or --constants {name}=..."
            hint = hint if np.isnan(value) else ""
            rows.append((name, symbol, number, error, f"{source.how}{samples}{hint}"))
        return rows

    def __repr__(self) -> str:
        """Return the known constants on one line."""
        known = (
            f"{name}={value:.6g}" for name in SYMBOLS if not np.isnan(value := getattr(self, name))
        )
        return f"Constants({', '.join(known)})"

    @printable
    def __str__(self) -> str:
        """Return one line per constant, with its source."""
        return "\n".join(
            f"{symbol:<6} {name:<17} {number:>12} {'± ' + error if error else '':<9} {how}"
            for name, symbol, number, error, how in self.rows()
        )


def describe_assumptions(*problems: Constants) -> str:
    """Return a sentence on the unmet assumptions, or else on the unchecked ones, or else ""."""
    unmet = [pair for constants in problems for pair in constants.unmet]
    pairs = unmet or [pair for constants in problems for pair in constants.unchecked]
    text = " and ".join(f"{name} ({reason})" for name, reason in dict.fromkeys(pairs))
    if not unmet:
        return f"Assumed, but not checked: {text}." if text else ""
    where = "" if all(constants.unmet for constants in problems) else " in some scenarios"
    return f"No guarantee{where}: the theorems need {text}."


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
"""The conventional symbol of each constant."""
_ANY_SIGN = ("f_start", "f_star")
_PARTS = {"gap": ("f_start", "f_star")}
_PER_WORKER = {
    "smoothness": "smoothnesses",
    "variance": "variances",
    "heterogeneity": "heterogeneities",
}
