"""How fast any method can be with given workers, and what asynchrony can buy at most.

Everything here follows from the mean job times τ_i of the workers: sorted, τ_1 <= … <= τ_n, with
H_m = (1/m Σ_{i <= m} 1/τ_i)⁻¹, the harmonic mean of the m shortest. Constant factors of the lower
bounds are left out, as in the papers: compare numbers with each other, not with a clock.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np

from asgrad.engine.simulation import simulate
from asgrad.errors import (
    AsgradError,
    check_choice,
    check_flag,
    check_integer,
    check_positive,
    short_repr,
)
from asgrad.methods import Sync
from asgrad.theorems import Constants, Symbols, Term
from asgrad.theorems.formulas import shown as written
from asgrad.theorems.formulas import value_of
from asgrad.trace import JobStatus

_SOURCE = "Tyurin, Richtárik, arXiv 2305.12387"
_SPEED = {
    "nonconvex": "L * F0 / ε",
    "convex": "sqrt(L) * R_0 / sqrt(ε)",
    "strongly-convex": "sqrt(L / μ)",
}
"""How many rounds are needed without noise."""
_NOISE = {
    "nonconvex": "σ**2 * L * F0 / ({} * ε**2)",
    "convex": "σ**2 * R_0**2 / ({} * ε**2)",
    "strongly-convex": "σ**2 / ({} * ε * μ)",
}
"""How many more the noise asks for, where so many gradients make a round."""


@dataclass(frozen=True)
class LeastTime:
    """The least time, up to a constant factor, in which any method can reach ε.

    Attributes
    ----------
    value : float
        Seconds; the sum of the terms.
    terms : tuple of Term
        "speed" is there without noise, too; "noise" is what more gradients are needed for.
    n_useful : int
        How many of the fastest workers that takes; where data differ, all.
    source : str
    """

    value: float
    terms: tuple[Term, Term]
    n_useful: int
    source: str = _SOURCE

    def __float__(self) -> float:
        """The value."""
        return self.value


def time_lower_bound(
    times: Any,
    constants: Constants,
    accuracy: float,
    *,
    curvature: str = "nonconvex",
    same_data: bool = True,
) -> LeastTime:
    """Return the lower bound on the time to reach an accuracy, for all six settings.

    | curvature | same data | different data |
    |---|---|---|
    | nonconvex | min_m H_m (L F0/ε + σ² L F0/(m ε²)) | τ_n L F0/ε + mean(τ) σ² L F0/(n ε²) |
    | convex | min_m H_m (√L R_0/√ε + σ² R_0²/(m ε²)) | τ_n √L R_0/√ε + mean(τ) σ² R_0²/(n ε²) |
    | strongly-convex | min_m H_m (√(L/μ) + σ²/(m ε μ)) | τ_n √(L/μ) + mean(τ) σ²/(n ε μ) |

    The last row leaves out logarithms. Rennala and Ringmaster reach the first on the left, Malenia
    and Ringleader the first on the right.

    Parameters
    ----------
    times : array of float > 0
        Mean seconds of a gradient, for every worker; infinity for one that never answers.
    constants : Constants
        L and σ²; F0 for a non-convex f, R_0 for a convex, μ for a strongly convex one.
    accuracy : float > 0
        ε: E‖∇f(x)‖² <= ε for a non-convex f, E f(x) − f* <= ε for the others.
    curvature : "nonconvex", "convex" or "strongly-convex"
    same_data : bool
        Whether all workers draw from the same data.

    Returns
    -------
    LeastTime

    Raises
    ------
    AsgradError
        If a constant that the setting needs is not known, or an argument is out of range.

    References
    ----------
    Tyurin, Richtárik, arXiv 2305.12387.

    Examples
    --------
    >>> constants = Constants(smoothness=1.0, variance=0.0, f_start=1.0, f_star=0.0)
    >>> float(least_time([1.0, 3.0], constants, 0.5))
    2.0
    """
    sorted_times = _checked_times(times)
    check_choice("curvature", curvature, _SPEED)
    check_flag("limits", "same_data", same_data)
    epsilon = check_positive("limits", "accuracy", accuracy)
    symbols = Symbols(constants, {}).and_also({"ε": epsilon, "m": 1})
    if curvature == "strongly-convex":
        check_positive("limits", "strong_convexity", symbols["μ"])
    speed = value_of(_SPEED[curvature], symbols)
    noise = value_of(_NOISE[curvature].format("m"), symbols)
    workers = np.arange(1, sorted_times.size + 1)
    if same_data:
        means = harmonic_means(sorted_times)
        used = int(np.argmin(means * (speed + noise / workers))) + 1
        rounds = more = ("H_m", means[used - 1])
    else:
        used = sorted_times.size
        rounds, more = ("τ_n", sorted_times[-1]), ("mean(τ)", sorted_times.mean())
    noise_formula = _NOISE[curvature].format("m" if same_data else "n")
    terms = (
        Term("speed", written(f"{rounds[0]} * {_SPEED[curvature]}"), _product(rounds[1], speed)),
        Term("noise", written(f"{more[0]} * {noise_formula}"), _product(more[1], noise / used)),
    )
    return LeastTime(terms[0].value + terms[1].value, terms, used)


def harmonic_means(times: Any) -> np.ndarray:
    """Return H_m for m = 1, …, n: the harmonic mean of the m shortest times."""
    sorted_times = _checked_times(times)
    return np.arange(1, sorted_times.size + 1) / np.cumsum(1.0 / sorted_times)


def step_time(times: Any, batch: int) -> float:
    """Return min_m H_m (1 + S/m): seconds in which the fastest workers give S gradients.

    Up to a factor of 2 this is how long a step of `Rennala` takes, and S steps of `Ringmaster`.
    """
    batch = check_integer("limits", "batch", batch, minimum=1)
    means = harmonic_means(times)
    return float(np.min(means * (1.0 + batch / np.arange(1, means.size + 1))))


def window_time(times: Any, max_delay: int) -> float:
    """Return t(R) = 2 min_m H_m (1 + R/m): any R consecutive steps of `Ringmaster` take no longer.

    Holds for fixed worker times. Ringmaster ASGD, arXiv 2501.16168, Lemma 4.1.
    """
    return 2.0 * step_time(times, max_delay)


def m_sync_time(times: Any, batch: int) -> float:
    """Return min_m τ_m (1 + S/m): as `step_time`, for workers that wait for one another.

    `MSync` with the best m takes ⌈S/m⌉ rounds of τ_m seconds for S gradients.
    """
    batch = check_integer("limits", "batch", batch, minimum=1)
    sorted_times = _checked_times(times)
    return float(np.min(sorted_times * (1.0 + batch / np.arange(1, sorted_times.size + 1))))


def asynchrony_gain(times: Any, batch: int) -> float:
    """Return how many times faster asynchrony can be, at most, than m-synchronous SGD.

    `m_sync_time` / `step_time`, for workers with the same data. S = max(1, ⌈σ²/ε⌉) is the batch
    that an accuracy ε asks for. Near 1 it is not worth the trouble.

    Examples
    --------
    >>> asynchrony_gain([1.0] * 8, 4)
    1.0
    """
    return m_sync_time(times, batch) / step_time(times, batch)


def mean_times(times: Any, n_workers: int, *, n_draws: int = 100, seed: int = 0) -> np.ndarray:
    """Return the mean seconds of a gradient of each worker, float64 of shape (n_workers,).

    Measured on so many simulated jobs of each, with all that the worker times say: phases, links,
    on which the way of the model counts as well as that of the gradient.

    Parameters
    ----------
    times : worker times or str
        As `simulate` takes them: ag.times.Linear(), "exponential:sqrt".
    n_workers, n_draws : int >= 1
    seed : int >= 0

    Examples
    --------
    >>> mean_times("linear", 3, n_draws=2)
    array([1., 2., 3.])
    """
    trace = simulate(Sync(), times, n_workers=n_workers, steps=n_draws, seed=seed)
    took = trace.jobs.arrival_time - trace.jobs.assign_time
    used = trace.jobs.fate == JobStatus.APPLIED
    return np.bincount(trace.jobs.worker[used], took[used], n_workers) / n_draws


def _checked_times(times: Any) -> np.ndarray:
    """Return the workers' mean times, sorted."""
    try:
        found = np.sort(np.asarray(times, np.float64).ravel())
    except (TypeError, ValueError):
        found = np.zeros(0)
    if not (found.size and found[0] > 0 and np.isfinite(found[0]) and found[-1] > 0):
        raise AsgradError(
            "limits: times must hold the seconds of a gradient, > 0, for every worker, got "
            f"{short_repr(times)}; of worker times they are ag.theory.mean_times(times, n_workers)."
        )
    return found


def _product(seconds: float, count: float) -> float:
    """Return how long so many take; none take no time, also of a worker that never answers."""
    return float(seconds * count) if count else 0.0
