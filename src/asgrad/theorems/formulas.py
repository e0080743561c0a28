"""Formulas that are computed as they are written.

A formula is a text such as "20 * L * sqrt(τ_max * τ_C)"; its value is that of the text, so that
what is shown cannot differ from what is computed. It may use

- L, σ, ζ, G, F0, R_0, μ: the problem's `Constants` (σ and ζ are the roots of σ² and ζ²);
- ζ_i, τ_i: an array each, of every worker its own ζ, and the mean delay of its jobs;
- T, n, τ_max, τ_C: the steps and workers of a run, its largest delay, its concurrency;
- wasted: the share of its jobs that were in vain, as where a worker went away;
- a = L F0 / T, and γ, the stepsize;
- what the method calls its own parameters (`HasTheorems.symbols`): b, R, S;
- sqrt, exp, log, min, max, and mean: over the workers.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias

import numpy as np

from asgrad.errors import check_type
from asgrad.theorems.constants import Constants

if TYPE_CHECKING:
    from asgrad.trace import Summary, Trace

__all__ = ["AnyRun", "Delays", "Symbols", "shown", "symbols_of", "value_of"]

_FUNCTIONS: dict[str, Any] = {
    "sqrt": np.sqrt,
    "exp": np.exp,
    "log": np.log,
    "min": min,
    "max": max,
    "mean": np.mean,
    "__builtins__": {},
}


class Symbols(dict[str, Any]):
    """What formulas call the numbers of a problem and a run; a constant is asked for when needed.

    Parameters
    ----------
    constants : Constants
    known : mapping
        All that is not the problem's.
    """

    def __init__(self, constants: Constants, known: Mapping[str, Any]):
        check_type(
            "theory", "constants", constants, Constants, "ag.theory.estimate_constants(problem)"
        )
        super().__init__(known)
        self._constants = constants

    def __missing__(self, symbol: str) -> Any:
        """Look a constant up; KeyError for what is none."""
        if symbol == "a":
            return self["L"] * self["F0"] / self["T"]
        if symbol == "ζ_i":
            each = self._constants.heterogeneities
            return np.sqrt(each) if each.size else self["ζ"]
        name, root = _CONSTANTS[symbol]
        value = self._constants.needed(name)
        return np.float64(np.sqrt(value) if root else value)

    def at(self, stepsize: float) -> Symbols:
        """Return the same with a stepsize."""
        return self.and_also({"γ": stepsize})

    def and_also(self, known: Mapping[str, Any]) -> Symbols:
        """Return the same with further numbers."""
        numbers = {name: np.float64(value) for name, value in known.items()}
        return Symbols(self._constants, {**self, **numbers})


_CONSTANTS = {
    "L": ("smoothness", False),
    "σ": ("variance", True),
    "ζ": ("heterogeneity", True),
    "G": ("gradient_bound", False),
    "F0": ("gap", False),
    "R_0": ("distance", False),
    "μ": ("strong_convexity", False),
}


def value_of(formula: str, symbols: Symbols) -> float:
    """Return the value of a formula; what is divided by zero is infinite."""
    with np.errstate(all="ignore"):
        return float(eval(formula.strip(), _FUNCTIONS, symbols))


def shown(formula: str) -> str:
    """Return a formula as a paper writes it: "2 * L * sqrt(b)**2" as "2 L √(b)²"."""
    signs = {"sqrt": "√", "**2": "²", "**3": "³", "**4": "⁴", "<=": "≤"}
    for written, sign in signs.items():
        formula = formula.replace(written, sign)
    formula = re.sub(r"\*\*\((\d)/(\d)\)", r"^(\1/\2)", formula)
    return " ".join(formula.replace(" * ", " ").split())


class Delays(NamedTuple):
    """What theorems ask of a run beside its length; a `Trace` and a `Summary` say it too."""

    n_workers: int
    tau_max: int
    tau_c: int
    worker_delays: np.ndarray | None = None
    wasted_share: float = 0.0

    @classmethod
    def of(cls, run: AnyRun) -> Delays:
        """Read them off a run."""
        if isinstance(run, Delays):
            return run
        summary: Any = getattr(run, "summary", run)
        delays = summary.worker_delays
        return cls(delays.size, summary.tau_max, summary.tau_c, delays, summary.wasted_share)


AnyRun: TypeAlias = "Trace | Summary | Delays"


def symbols_of(
    constants: Constants,
    n_steps: int,
    trace: AnyRun,
    own: Callable[[int], Mapping[str, float]] = lambda n_workers: {},
) -> Symbols:
    """Return what formulas may use of a problem and a run."""
    n_workers, tau_max, tau_c, delays, wasted = Delays.of(trace)
    # Where the delays of each are not known, or one had no job: no mean delay is above τ_max.
    known = tau_max if delays is None else np.where(np.isnan(delays), tau_max, delays)
    run = {"T": n_steps, "n": n_workers, "τ_max": tau_max, "τ_C": tau_c, "wasted": wasted}
    return Symbols(constants, {"τ_i": known}).and_also({**run, **own(n_workers)})
