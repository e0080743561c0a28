"""Worst-case lower bounds on time complexity, and the maximum gain from asynchrony.

Everything here follows from the workers' sorted mean job times τ_1 <= … <= τ_n. H_m = (1/m Σ_{i <=
m} 1/τ_i)⁻¹ is the harmonic mean of the m shortest. As in the papers, the bounds omit constant
factors and describe the hardest problem, so a real run can be faster. Compare them with each other,
not with measured times.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

import numpy as np
from numpy.typing import ArrayLike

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
from asgrad.methods.theorems import Constants, Symbols, Term
from asgrad.methods.theorems.formulas import evaluate_formula, format_formula
from asgrad.times import AnyTimes
from asgrad.times.conditions import known_workers, parse_times
from asgrad.trace import JobStatus

type _Times = ArrayLike | AnyTimes | Path

_SOURCE = "Tyurin, Richtárik, arXiv 2305.12387"
_SPEED = {
    "nonconvex": "L * F0 / ε",
    "convex": "sqrt(L) * R_0 / sqrt(ε)",
    "strongly-convex": "sqrt(L / μ)",
}
"""Number of rounds needed without noise, by problem class."""
_NOISE = {
    "nonconvex": "σ**2 * L * F0 / ({} * ε**2)",
    "convex": "σ**2 * R_0**2 / ({} * ε**2)",
    "strongly-convex": "σ**2 / ({} * ε * μ)",
}
"""Additional rounds due to noise; the placeholder is the number of gradients per round."""


@dataclass(frozen=True)
class LeastTime:
    """A worst-case lower bound on the time to reach accuracy ε, without constant factors.

    Attributes
    ----------
    value : float
        The sum of the terms, in seconds.
    terms : tuple of Term
        The deterministic term "speed" and the stochastic term "noise".
    n_useful : int
        Number of fastest workers that attains the bound; all of them for non-IID data.
    source : str
        Citation of the bound.
    """

    value: float
    terms: tuple[Term, Term]
    n_useful: int
    source: str = _SOURCE

    def __float__(self) -> float:
        """Return `value`."""
        return self.value


def time_lower_bound(
    times: _Times,
    constants: Constants,
    accuracy: float,
    *,
    curvature: str = "nonconvex",
    same_data: bool = True,
    n_workers: int | None = None,
) -> LeastTime:
    """Return the worst-case lower bound on the time to reach an accuracy, without constants.

    | curvature | IID data | non-IID data |
    |---|---|---|
    | nonconvex | min_m H_m (L F0/ε + σ² L F0/(m ε²)) | τ_n L F0/ε + mean(τ) σ² L F0/(n ε²) |
    | convex | min_m H_m (√L R_0/√ε + σ² R_0²/(m ε²)) | τ_n √L R_0/√ε + mean(τ) σ² R_0²/(n ε²) |
    | strongly-convex | min_m H_m (√(L/μ) + σ²/(m ε μ)) | τ_n √(L/μ) + mean(τ) σ²/(n ε μ) |

    H_m is the harmonic mean of the m shortest times per gradient, and τ_n is the longest time.
    The last row omits logarithmic factors. Rennala and Ringmaster attain the non-convex bound for
    IID data, and Malenia and Ringleader the one for non-IID data.

    Parameters
    ----------
    times : array of float > 0, worker times or str
        Mean seconds per gradient of each worker; infinity for one that never responds.
    constants : Constants
        L and σ², and F0 for non-convex f, R_0 for convex f, or μ for strongly convex f.
    accuracy : float > 0
        ε: E‖∇f(x)‖² <= ε for non-convex f, and E f(x) − f* <= ε otherwise.
    curvature : "nonconvex", "convex" or "strongly-convex"
        The problem class.
    same_data : bool
        True if all workers sample from the same distribution (IID data).
    n_workers : int >= 1, optional
        Number of workers, for a time model such as "linear"; see `mean_times`.

    Returns
    -------
    LeastTime

    Raises
    ------
    AsgradError
        If a required constant is unknown, or an argument is out of range.

    References
    ----------
    Tyurin, Richtárik, arXiv 2305.12387.

    Examples
    --------
    >>> constants = Constants(smoothness=1.0, variance=0.0, f_start=1.0, f_star=0.0)
    >>> float(time_lower_bound([1.0, 3.0], constants, 0.5))
    2.0
    """
    sorted_times = _sort_times(times, n_workers)
    check_choice("curvature", curvature, _SPEED)
    check_flag("theory", "same_data", same_data)
    epsilon = check_positive("theory", "accuracy", accuracy)
    symbols = Symbols(constants, {}).with_values({"ε": epsilon, "m": 1})
    if curvature == "strongly-convex":
        check_positive("theory", "strong_convexity", symbols["μ"])
    speed = evaluate_formula(_SPEED[curvature], symbols)
    noise = evaluate_formula(_NOISE[curvature].format("m"), symbols)
    workers = np.arange(1, sorted_times.size + 1)
    if same_data:
        means = harmonic_means(sorted_times)
        used = int(np.argmin(means * (speed + noise / workers))) + 1
        speed_symbol = noise_symbol = "H_m"
        speed_time = noise_time = means[used - 1]
    else:
        used, speed_symbol, noise_symbol = sorted_times.size, "τ_n", "mean(τ)"
        speed_time, noise_time = sorted_times[-1], sorted_times.mean()
    noise_formula = _NOISE[curvature].format("m" if same_data else "n")
    terms = (
        Term(
            "speed",
            format_formula(f"{speed_symbol} * {_SPEED[curvature]}"),
            _product(speed_time, speed),
        ),
        Term(
            "noise",
            format_formula(f"{noise_symbol} * {noise_formula}"),
            _product(noise_time, noise / used),
        ),
    )
    return LeastTime(terms[0].value + terms[1].value, terms, used)


def harmonic_means(times: _Times, *, n_workers: int | None = None) -> np.ndarray:
    """Return H_m for m = 1, …, n: the harmonic mean of the m shortest times.

    Parameters
    ----------
    times : array of float > 0, worker times or str
        Mean seconds per gradient of each worker.
    n_workers : int >= 1, optional
        Number of workers, for a time model such as "linear"; see `mean_times`.
    """
    sorted_times = _sort_times(times, n_workers)
    return np.arange(1, sorted_times.size + 1) / np.cumsum(1.0 / sorted_times)


def step_time(times: _Times, batch: int, *, n_workers: int | None = None) -> float:
    """Return min_m H_m (1 + S/m), the time in which the fastest workers compute S gradients.

    Up to a factor of 2, this is the duration of one `Rennala` step or of S `Ringmaster` steps.

    Parameters
    ----------
    times : array of float > 0, worker times or str
        Mean seconds per gradient of each worker.
    batch : int >= 1
        S, the number of gradients.
    n_workers : int >= 1, optional
        Number of workers, for a time model such as "linear"; see `mean_times`.
    """
    batch = check_integer("theory", "batch", batch, minimum=1)
    means = harmonic_means(times, n_workers=n_workers)
    return float(np.min(means * (1.0 + batch / np.arange(1, means.size + 1))))


def window_time(times: _Times, max_delay: int, *, n_workers: int | None = None) -> float:
    """Return t(R) = 2 min_m H_m (1 + R/m), a bound on the time of any R `Ringmaster` steps.

    Parameters
    ----------
    times : array of float > 0, worker times or str
        Seconds per gradient of each worker; the bound holds for fixed times.
    max_delay : int >= 1
        R, the delay threshold.
    n_workers : int >= 1, optional
        Number of workers, for a time model such as "linear"; see `mean_times`.

    References
    ----------
    Ringmaster ASGD, arXiv 2501.16168, Lemma 4.1.
    """
    return 2.0 * step_time(times, max_delay, n_workers=n_workers)


def m_sync_time(times: _Times, batch: int, *, n_workers: int | None = None) -> float:
    """Return min_m τ_m (1 + S/m), the counterpart of `step_time` for synchronous workers.

    `MSync` with the best m needs ⌈S/m⌉ rounds of τ_m seconds for S gradients.

    Parameters
    ----------
    times, batch, n_workers
        See `step_time`.
    """
    batch = check_integer("theory", "batch", batch, minimum=1)
    sorted_times = _sort_times(times, n_workers)
    return float(np.min(sorted_times * (1.0 + batch / np.arange(1, sorted_times.size + 1))))


def asynchrony_gain(times: _Times, batch: int, *, n_workers: int | None = None) -> float:
    """Return the maximum speed-up of asynchronous over m-synchronous SGD on IID data.

    This is `m_sync_time` divided by `step_time`. A value near 1 means that asynchrony gains little.

    Parameters
    ----------
    times : array of float > 0, worker times or str
        Mean seconds per gradient of each worker.
    batch : int >= 1
        S, the number of gradients per step; accuracy ε requires S = max(1, ⌈σ²/ε⌉).
    n_workers : int >= 1, optional
        Number of workers, for a time model such as "linear"; see `mean_times`.

    Examples
    --------
    >>> asynchrony_gain([1.0] * 8, 4)
    1.0
    >>> round(asynchrony_gain("linear", 20, n_workers=2), 2)
    1.43
    """
    means = _sort_times(times, n_workers)
    return m_sync_time(means, batch) / step_time(means, batch)


def mean_times(
    times: str | AnyTimes, n_workers: int, *, n_draws: int = 100, seed: int = 0
) -> np.ndarray:
    """Estimate each worker's mean seconds per gradient by simulation.

    The estimate includes slow phases and the time to transfer both the model and the gradient.
    `asynchrony_gain` and the other time bounds use it, with the default draws, if they are given a
    time model. They need `n_workers` unless the model lists its workers, as "fixed:1/2/5" does.

    Parameters
    ----------
    times : worker times or str
        As in `simulate`, for example ``ag.times.Linear()`` or "exponential:sqrt".
    n_workers : int >= 1
        Number of workers.
    n_draws : int >= 1
        Number of simulated jobs per worker.
    seed : int >= 0
        Seed of the job times.

    Returns
    -------
    numpy.ndarray
        float64 of shape (n_workers,).

    Examples
    --------
    >>> mean_times("linear", 3, n_draws=2)
    array([1., 2., 3.])
    """
    trace = simulate(Sync(), times, n_workers=n_workers, steps=n_draws, seed=seed)
    durations = trace.jobs.arrival_time - trace.jobs.assign_time
    used = trace.jobs.fate == JobStatus.APPLIED
    return np.bincount(trace.jobs.worker[used], durations[used], n_workers) / n_draws


def _sort_times(times: _Times, n_workers: int | None) -> np.ndarray:
    """Validate the workers' mean times and return them sorted."""
    try:
        values = np.sort(np.asarray(times, np.float64).ravel())
    except TypeError, ValueError:
        first = times[0] if isinstance(times, tuple) else times  # conditions follow their model
        is_model = isinstance(first, str | Path | AnyTimes)
        values = np.sort(_estimate_means(times, n_workers)) if is_model else np.zeros(0)
    if not (values.size and values[0] > 0 and np.isfinite(values[0]) and values[-1] > 0):
        raise AsgradError(
            "theory: times must be the positive seconds per gradient of each worker, got "
            f"{short_repr(times)}; pass those, or a time model as for ag.theory.mean_times."
        )
    if n_workers not in (None, values.size):
        raise AsgradError(
            f"theory: n_workers must be the number of times, {values.size}, got "
            f"{short_repr(n_workers)}; omit it."
        )
    return values


def _estimate_means(times: object, n_workers: int | None) -> np.ndarray:
    """Return the `mean_times` of a time model, by default for the workers that it lists."""
    model = parse_times("theory", times)
    count = known_workers(model) if n_workers is None else n_workers
    if count is None:
        raise AsgradError(
            f"theory: times {short_repr(times)} do not imply a number of workers; pass n_workers."
        )
    return mean_times(model, count)


def _product(seconds: float, count: float) -> float:
    """Return `seconds` times `count`, or 0 for a count of 0 even if `seconds` is infinite."""
    return float(seconds * count) if count else 0.0
