"""Evaluation and display of theorem formulas.

A formula is a string such as "20 * L * sqrt(τ_max * τ_C)". The same string is evaluated and
displayed, so the two cannot differ. A formula may use:

- L, σ, ζ, G, F0, R_0, μ: the problem's `Constants` (σ and ζ are the square roots of σ² and ζ²);
- ζ_i, τ_i: arrays with each worker's heterogeneity and mean delay;
- T, n, τ_max, τ_C: the run's number of steps, number of workers, maximum delay and concurrency;
- wasted: the fraction of jobs whose gradient was not used, for example after an outage;
- a = L F0 / T, and the stepsize γ;
- the method's parameters (`HasTheorems.symbols`), such as b, R and S;
- sqrt, exp, log, min, max, and mean (over workers).
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from asgrad.errors import check_type
from asgrad.methods.theorems.constants import Constants

if TYPE_CHECKING:
    from asgrad.trace import Summary, Trace

__all__ = ["AnyRun", "Delays", "Symbols", "evaluate_formula", "format_formula", "make_symbols"]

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
    """The variables available to formulas. Problem constants are looked up on first use.

    Parameters
    ----------
    constants : Constants
        The constants of the problem.
    known : mapping of str to float or numpy.ndarray
        All other variables, by symbol.
    """

    def __init__(self, constants: Constants, known: Mapping[str, Any]):
        check_type(
            "theory", "constants", constants, Constants, "ag.theory.estimate_constants(problem)"
        )
        super().__init__(known)
        self._constants = constants

    def __missing__(self, symbol: str) -> Any:
        """Look up a problem constant; raise KeyError for any other symbol."""
        if symbol == "a":
            return self["L"] * self["F0"] / self["T"]
        if symbol == "ζ_i":
            per_worker = self._constants.heterogeneities
            return np.sqrt(per_worker) if per_worker.size else self["ζ"]
        name, root = _CONSTANTS[symbol]
        value = self._constants.needed(name)
        return np.float64(np.sqrt(value) if root else value)

    def at(self, stepsize: float) -> Symbols:
        """Return a copy in which γ is `stepsize`."""
        return self.with_values({"γ": stepsize})

    def with_values(self, known: Mapping[str, Any]) -> Symbols:
        """Return a copy with the additional variables in `known`."""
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


def evaluate_formula(formula: str, symbols: Symbols) -> float:
    """Evaluate `formula` with the variables in `symbols`. Division by zero gives infinity."""
    with np.errstate(all="ignore"):
        return float(eval(formula.strip(), _FUNCTIONS, symbols))


def format_formula(formula: str) -> str:
    """Return `formula` in mathematical notation: "2 * L * sqrt(b)**2" becomes "2 L √(b)²"."""
    signs = {"sqrt": "√", "**2": "²", "**3": "³", "**4": "⁴", "<=": "≤"}
    for written, sign in signs.items():
        formula = formula.replace(written, sign)
    formula = re.sub(r"\*\*\((\d)/(\d)\)", r"^(\1/\2)", formula)
    return " ".join(formula.replace(" * ", " ").split())


class Delays(NamedTuple):
    """The delay statistics of a run that theorems use; accepted in place of a `Trace` or `Summary`.

    Attributes
    ----------
    n_workers : int
        Number of workers.
    tau_max : int
        Maximum delay, in steps.
    tau_c : int
        Concurrency: the maximum number of jobs in flight.
    worker_delays : numpy.ndarray, optional
        Mean delay per worker, of shape (n_workers,).
    wasted_share : float
        Fraction of jobs whose gradient was not used.
    """

    n_workers: int
    tau_max: int
    tau_c: int
    worker_delays: np.ndarray | None = None
    wasted_share: float = 0.0

    @classmethod
    def of(cls, run: AnyRun) -> Delays:
        """Extract the delay statistics from `run`, a `Trace`, `Summary` or `Delays`."""
        if isinstance(run, Delays):
            return run
        summary: Any = getattr(run, "summary", run)
        delays = summary.worker_delays
        return cls(delays.size, summary.tau_max, summary.tau_c, delays, summary.wasted_share)


type AnyRun = Trace | Summary | Delays


def make_symbols(
    constants: Constants,
    n_steps: int,
    trace: AnyRun,
    own: Callable[[int], Mapping[str, float]] = lambda n_workers: {},
) -> Symbols:
    """Return the formula variables for a problem and a run.

    Parameters
    ----------
    constants : Constants
        The constants of the problem.
    n_steps : int
        T, the number of steps.
    trace : Trace, Summary or Delays
        The source of the delay statistics.
    own : callable, optional
        Maps the number of workers to additional variables, such as a method's parameters.
    """
    n_workers, tau_max, tau_c, delays, wasted = Delays.of(trace)
    # Where a worker's mean delay is unknown, τ_max is an upper bound on it.
    known = tau_max if delays is None else np.where(np.isnan(delays), tau_max, delays)
    run = {"T": n_steps, "n": n_workers, "τ_max": tau_max, "τ_C": tau_c, "wasted": wasted}
    return Symbols(constants, {"τ_i": known}).with_values({**run, **own(n_workers)})
