"""The trace bound for non-IID data and reused gradients, which uses the order of the workers.

The proof and the notation are in docs/reference/derivations.md.

The search takes ρ = exp(−2h), tries moving averages of doubling widths for r, and returns the
smallest bound with θ + h/2 ≤ 0.999. For any positive vector z, the largest ratio of an entry of
MᵀMz to that of z is a valid θ² (the Collatz–Wielandt bound); z comes from power iteration. These
choices affect only tightness. The arithmetic is floating point, with a relative margin of 1e-6
on θ.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from itertools import accumulate
from typing import NamedTuple

import numpy as np
from scipy import linalg, sparse

from asgrad.errors import check_positive
from asgrad.methods.theorems import Constants, Guarantee, Symbols, Theorem
from asgrad.methods.theorems.theorem import UNBIASED
from asgrad.trace import Trace

_N_ITERATIONS = 25  # of the power method; every iterate gives a valid bound
_MIN_ENTRY = 1e-3  # of its vector, which must be positive; tiny entries would amplify rounding
_ROUNDING_MARGIN = 1 + 1e-6
_MAX_GAIN = 0.999  # the proof needs θ + h/2 < 1
_WEIGHT_TOLERANCE = 1e-9

DATA_TERM = "noise and heterogeneity"
"""The name of the part of the bound that remains if x_0 is a minimum."""
ORDER_THEOREM = Theorem(
    "trace bound, docs/reference/derivations.md",
    stepsize={"given": "γ"},
    rate={"speed": "(U + h * P)**2 - (U_0 + h * P)**2", DATA_TERM: "(U_0 + h * P)**2"},
    conditions=(f"θ + h / 2 <= {_MAX_GAIN}",),
    assumes=(UNBIASED,),
)


class _VirtualIterates(NamedTuple):
    """The quantities of the proof for one choice of q."""

    lead: np.ndarray
    """q_0, …, q_T, of shape (T + 1, n)."""
    offset: np.ndarray
    """P_t, which bounds the distance from the virtual iterate to the model, divided by γ."""
    bias: np.ndarray
    """b_t."""
    gain: float
    """θ ≥ ‖M‖."""


def has_averaging_steps(trace: Trace) -> bool:
    """Return True if there are steps, and the weights of each are nonnegative and sum to 1."""
    weights = trace.contributions.weight
    if not weights.size or weights.min() < 0:
        return False
    return bool(abs(_sum_by_step(trace, 1.0) - 1).max() <= _WEIGHT_TOLERANCE)


def compute_order_bound(trace: Trace, constants: Constants, stepsize: float) -> Guarantee:
    """Return the smallest bound over several q. The caller checks that the proof covers the run."""
    check_positive("constants", "smoothness", constants.needed("smoothness"))
    gap = constants.needed("gap")
    smoothnesses, variances, heterogeneities = (
        _get_by_worker(constants.needed(name), values, trace.n_workers)
        for name, values in (
            ("smoothness", constants.smoothnesses),
            ("variance", constants.variances),
            ("heterogeneity", constants.heterogeneities),
        )
    )
    bounds = []
    with np.errstate(all="ignore"):  # an overflow gives an infinite bound
        slopes = stepsize * smoothnesses
        h = slopes.mean()
        for virtual in _try_windows(trace, slopes, variances, np.sqrt(heterogeneities)):
            start = h * virtual.offset[0] ** 2 / 2
            bias = _root_mean_square(virtual.bias)
            known = {
                "γ": stepsize,
                "h": h,
                "θ": virtual.gain,
                "P": _root_mean_square(virtual.offset),
                "U": _bound_norm((gap / stepsize + start) / trace.n_steps, bias, virtual.gain, h),
                "U_0": _bound_norm(start / trace.n_steps, bias, virtual.gain, h),
            }
            bound = ORDER_THEOREM.bound(Symbols(constants, {}).with_values(known), stepsize)
            if not (bound._fits_run and np.isfinite(bound.value)):
                bounds.append(make_infinite(bound))
                break  # θ tends to grow with the window
            bounds.append(bound)
    return min(bounds, key=float)


def make_infinite(bound: Guarantee) -> Guarantee:
    """Return `bound` with an infinite value and infinite terms, also where they were NaN."""
    terms = tuple(replace(term, value=np.inf) for term in bound.terms)
    return replace(bound, terms=terms, value=np.inf)


def _get_by_worker(largest: float, values: np.ndarray, n_workers: int) -> np.ndarray:
    """Return one constant per worker.

    If `largest` is not the maximum of `values`, it was set separately, and applies to all workers.
    """
    values = np.asarray(values, np.float64)
    if values.shape == (n_workers,) and values.min() >= 0 and values.max() == largest:
        return values
    return np.full(n_workers, largest)


def _try_windows(
    trace: Trace, slopes: np.ndarray, variances: np.ndarray, zetas: np.ndarray
) -> Iterator[_VirtualIterates]:
    """Yield the proof's quantities, with the workers' shares averaged over ever more steps.

    `slopes`, `variances` and `zetas` hold γ L_i, σ_i² and ζ_i.
    """
    jobs = trace.contributions.job
    workers = trace.jobs.worker[jobs]
    shares = _make_changes(trace, workers, trace.n_workers, 1.0).toarray().cumsum(axis=0)
    reads = _make_changes(trace, trace.jobs.read_step[jobs], trace.n_steps, slopes[workers])
    noise_bias, noise_offset = _split_noise(trace, variances[workers], np.exp(-2 * slopes.mean()))
    windows = 2.0 ** np.arange(-1, np.log2(trace.n_steps)) if zetas.any() else ()
    for window in (0.0, *windows):
        lead = _compute_lead(shares, window)
        offset = _bound_mixtures(lead[:-1], zetas) + noise_offset
        bias = _bound_mixtures(shares - np.diff(lead, axis=0), zetas) + noise_bias
        bias += np.cumsum(reads @ offset)
        yield _VirtualIterates(lead, offset, bias, _bound_gain(reads, abs(lead[:-1]) @ slopes))


def _make_changes(
    trace: Trace, columns: np.ndarray, n_columns: int, factors: np.ndarray | float
) -> sparse.csr_array:
    """Return the change, in each step, of the total weight of the gradients in each column.

    `columns` and `factors`, which scale the weights, have one entry per row of
    `trace.contributions`. The changes are sparse even if each gradient enters many steps.
    """
    rows = trace.contributions
    weights = rows.weight * factors
    positions = np.append(rows.first_step, rows.end_step), np.tile(columns, 2)
    shape = trace.n_steps + 1, n_columns
    return sparse.csr_array((np.append(weights, -weights), positions), shape)[:-1]


def _sum_by_step(trace: Trace, factors: np.ndarray | float) -> np.ndarray:
    """Return, for each step, the sum of its gradients' weights times their `factors`."""
    changes = _make_changes(trace, np.zeros_like(trace.contributions.job), 1, factors)
    return np.asarray(changes.toarray().cumsum())


def _compute_lead(shares: np.ndarray, window: float) -> np.ndarray:
    """Return q: how far each worker is ahead of its mean share of about `window` nearby steps."""
    n_steps, n_workers = shares.shape
    # The inverse of this tridiagonal matrix is a two-sided exponential moving average.
    bands = np.zeros((3, n_steps))
    bands[0, 1:] = bands[2, :-1] = -(window**2)
    bands[1] = 1 - bands[0] - bands[2]
    lead = np.zeros((n_steps + 1, n_workers))
    np.cumsum(shares - linalg.solve_banded((1, 1), bands, shares), axis=0, out=lead[1:])
    lead -= lead.mean(axis=1, keepdims=True)  # the rows sum to zero only up to the solver's error
    return lead


def _bound_mixtures(rows: np.ndarray, zetas: np.ndarray) -> np.ndarray:
    """Return N(q) ≥ ‖Σ_i q_i (∇f_i − ∇f)‖ for each row q."""
    return np.asarray(abs(rows - np.median(rows, axis=1, keepdims=True)) @ zetas)


def _split_noise(
    trace: Trace, variances: np.ndarray, decay: float
) -> tuple[np.ndarray, np.ndarray]:
    """Return the bounds on |η_t| and |ν_t| for ρ = `decay`, given σ² of each contribution."""
    rows = trace.contributions
    totals = np.bincount(rows.job, rows.weight * (rows.end_step - rows.first_step))
    power = abs(_sum_by_step(trace, totals[rows.job] * variances))  # u_s
    past = np.append(0, _sum_discounted(power, decay**2)[:-1])
    future = _sum_discounted(power[::-1], decay**2)[::-1]
    smoothed = (1 - decay) * np.sqrt(decay**2 * past + future)
    remainder = decay * np.sqrt(past + future)
    return smoothed / (1 + decay), remainder / (1 + decay)


def _sum_discounted(values: np.ndarray, discount: float) -> np.ndarray:
    """Return the sequence z_t = values_t + discount · z_{t−1}."""
    sums = accumulate(values.tolist(), lambda total, value: value + discount * total)
    return np.fromiter(sums, np.float64)


def _bound_gain(reads: sparse.csr_array, drift: np.ndarray) -> float:
    """Return θ ≥ ‖M‖, by the Collatz–Wielandt bound on the nonnegative matrix MᵀM.

    `reads` holds the changes of γ w_tj L_i by the model that was read, and `drift` γ Σ |q_ti| L_i.
    """
    vector = np.ones(drift.size)
    totals = np.cumsum(reads @ vector)
    transposed = reads.T
    best = np.inf
    for _ in range(_N_ITERATIONS):
        previous = np.append(0, vector[:-1])
        path = previous.cumsum()
        image = totals * path - np.cumsum(reads @ path) + drift * previous  # M z
        changes = totals * image - transposed @ _sum_suffixes(image)
        product = np.append((_sum_suffixes(changes) + drift * image)[1:], 0)  # Mᵀ M z
        best = min(best, (product / vector).max())  # this argument order ignores NaN
        if best == 0:
            break
        vector = np.maximum(product / product.max(), _MIN_ENTRY)
    return float(np.sqrt(best)) * _ROUNDING_MARGIN


def _bound_norm(descent: float, bias: float, gain: float, h: float) -> float:
    """Return the largest ‖g‖ with ⟨g, v⟩ − h ‖v‖²/2 ≤ descent and ‖v − g‖ ≤ bias + gain ‖v‖."""
    fast = 1 + gain - h / 2
    slow = 1 - gain - h / 2
    if not slow > 0:
        return np.inf
    low = (np.sqrt(bias**2 + 4 * fast * descent) - bias) / (2 * fast)
    high = (np.sqrt(bias**2 + 4 * slow * descent) + bias) / (2 * slow)
    concavity = 1 - h - gain**2
    speed = np.clip(bias * gain / concavity, low, high) if concavity > 0 else high
    return float(np.sqrt(2 * descent + (bias + gain * speed) ** 2 - (1 - h) * speed**2))


def _sum_suffixes(values: np.ndarray) -> np.ndarray:
    return values[::-1].cumsum()[::-1]


def _root_mean_square(values: np.ndarray) -> float:
    return float(np.sqrt(np.mean(np.square(values))))
