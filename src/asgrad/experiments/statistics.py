"""The statistics of comparisons and paper experiments, as functions on arrays.

A *curve* holds one cost per evaluation, starting with the initial model. Lower is better, and NaN
marks a diverged run.
"""

from __future__ import annotations

import math
from fractions import Fraction
from functools import cache, lru_cache
from typing import NamedTuple

import numpy as np
from numpy.typing import ArrayLike

LEVEL = 0.05
"""The probability that an interval misses the median, unless a protocol sets another one."""
_SMOOTHING = 0.04  # fraction of the evaluations on each side of a running median; at least two
_RELATIVE_SMOOTHING = 0.25  # the same as a fraction of the steps so far
_WINDOW = np.arange(-15, 16)  # the points of such a window; a wider one is thinned out
_MAX_CACHED = 256  # evaluations of a smoothed curve that is kept; 4096 of them take up to 27 MB


@cache
def interval_rank(n_seeds: int, level: float = LEVEL) -> int:
    """Return the largest k such that the k-th smallest and k-th largest value bracket the median.

    They do so with a probability of at least 1 − `level`. The result is 0 if no k does.

    >>> interval_rank(5), interval_rank(6), interval_rank(12), interval_rank(12, 0.01)
    (0, 1, 3, 2)
    """
    allowed = Fraction(str(level)) * 2**n_seeds / 2
    k = 0
    term = tail = 1  # the tail counts the outcomes with at most k values below the median
    while tail <= allowed:
        term = term * (n_seeds - k) // (k + 1)
        tail += term
        k += 1
    return k


class MedianBounds(NamedTuple):
    """The median of values that are known only within bounds, and the sign test's interval."""

    low: float
    high: float
    """Equal to `low` if the median is known exactly."""
    interval: tuple[float, float] | None
    """None if there are too few values."""


def bound_median(lows: np.ndarray, highs: np.ndarray, level: float = LEVEL) -> MedianBounds:
    """Return the median of values that lie between `lows` and `highs`, with its interval."""
    k = interval_rank(lows.size, level)
    interval = (float(np.sort(lows)[k - 1]), float(np.sort(highs)[-k])) if k else None
    with np.errstate(invalid="ignore"):
        return MedianBounds(float(np.median(lows)), float(np.median(highs)), interval)


def _median(values: np.ndarray) -> np.ndarray:
    """Return `np.median` along the first axis, without its overhead on small arrays."""
    ordered, half = np.sort(values, axis=0), len(values) // 2
    if not len(values) or np.count_nonzero(np.isnan(ordered[-1])):
        return np.median(values, axis=0)
    middle = ordered[len(values) - half - 1 : half + 1]
    return np.add.reduce(middle) / len(middle)


def median_deviation(values: ArrayLike) -> float:
    """Return the median distance of the finite `values` from their median; 0 without any."""
    finite = np.extract(np.isfinite(values), values)
    return float(_median(np.abs(finite - _median(finite)))) if finite.size else 0.0


def bound_speedups(
    times: ArrayLike, baseline: ArrayLike, ends: ArrayLike, baseline_ends: ArrayLike
) -> tuple[np.ndarray, np.ndarray]:
    """Return the lowest and the highest ratio `baseline` / `times` that each seed allows.

    An infinite time marks a run that missed the target. It is only known to exceed the length of
    that run, which is given by `ends` or `baseline_ends`.
    """
    least = np.where(np.isinf(times), ends, times)
    least_baseline = np.where(np.isinf(baseline), baseline_ends, baseline)
    with np.errstate(divide="ignore", invalid="ignore"):
        return np.divide(least_baseline, times), np.divide(baseline, least)


def window_median(values: np.ndarray, window: float) -> np.ndarray:
    """Return the median over the final window of evaluations.

    Parameters
    ----------
    values : numpy.ndarray, shape (n_evaluations, n_lanes)
        The first row is the initial model, which is excluded unless it is the only row.
    window : float
        Fraction of the remaining rows to use; at least one row is used.

    Returns
    -------
    numpy.ndarray, shape (n_lanes,)
    """
    last = max(1, math.ceil(window * (len(values) - 1) - 1e-9))
    return _median(values[-last:])


def trailing_median(values: np.ndarray, window: float = 0.2) -> float:
    """Return the median of the last fraction `window` of `values`, with NaN as infinity.

    Unlike in `window_median`, the first value counts, and the number of values is rounded down.
    """
    last = values[-max(1, int(window * values.size)) :]
    return float(np.median(np.where(np.isnan(last), np.inf, last)))


def axis_median(values: np.ndarray, axis: np.ndarray, end: float, window: float) -> np.ndarray:
    """Return the median of the rows of `values` in the last fraction `window` of a run.

    `axis` holds the step or the time of each row, and the run is cut at `end` on it. At least one
    row is used.
    """
    end = min(end, axis[-1])
    stop = int(np.searchsorted(axis, end, side="right"))
    first = int(np.searchsorted(axis, (1 - window) * end, side="right"))
    return np.median(values[min(first, stop - 1) : stop], axis=0)


def sustained_curve(curve: np.ndarray) -> np.ndarray:
    """Return, for each evaluation, the worst value of the running median from there on.

    The median's window is centered, so it does not delay a monotone curve. The curve is mirrored at
    its end, so that a dip in the last evaluation does not count.
    """
    return _worst_from_here(_running_median(curve))


def forgiving_curve(curve: np.ndarray, steps: np.ndarray) -> np.ndarray:
    """Return `sustained_curve` without the excursions that are short for the step where they occur.

    The window of `sustained_curve` is a share of the budget, so the budget would decide which
    excursions count. A second window spans five models, or a share of the `steps` so far if that
    is more. The result is never better than the first running median has been.
    """
    if curve.size > _MAX_CACHED or curve.dtype != np.float64 or steps.dtype != np.int64:
        return _forgive(curve, steps)
    return _forgive_bytes(curve.tobytes(), steps.tobytes()).copy()


@lru_cache(4096)  # tuning, each stage of the verdict and each table judge the same curves
def _forgive_bytes(curve: bytes, steps: bytes) -> np.ndarray:
    return _forgive(np.frombuffer(curve), np.frombuffer(steps, np.int64))


def _forgive(curve: np.ndarray, steps: np.ndarray) -> np.ndarray:
    narrow = _running_median(curve)
    if not np.isfinite(curve).all():
        return _worst_from_here(narrow)
    distinct, first, repeats = np.unique(steps, return_index=True, return_inverse=True)
    earliest = np.searchsorted(distinct, (1 - _RELATIVE_SMOOTHING) * distinct)
    halves = np.maximum(np.arange(distinct.size) - earliest, 2)[:, None]
    offsets = (_WINDOW * np.maximum(halves / _WINDOW[-1], 1)).round().astype(np.int64)
    outside = np.copysign(np.inf, _WINDOW)  # as many above as below, so the median stays
    windows = np.where(abs(offsets) <= halves, _take_windows(curve[first], offsets), outside)
    wide = np.sort(windows)[:, _WINDOW.size // 2]
    forgiven = np.minimum(_worst_from_here(narrow), _worst_from_here(wide)[repeats])
    return np.maximum(forgiven, np.minimum.accumulate(narrow))


def _running_median(curve: np.ndarray) -> np.ndarray:
    half = max(2, int(_SMOOTHING * curve.size))
    costs = np.where(np.isnan(curve), np.inf, curve)
    return np.sort(_take_windows(costs, np.arange(-half, half + 1)))[:, half]


def _take_windows(costs: np.ndarray, offsets: np.ndarray) -> np.ndarray:
    """Return the values at `offsets` from each one; the start is repeated, the end mirrored."""
    last = costs.size - 1
    indices = np.maximum(np.arange(costs.size)[:, None] + offsets, 0)
    return costs[np.abs(last - np.abs(last - indices)) % costs.size]


def _worst_from_here(curve: np.ndarray) -> np.ndarray:
    return np.maximum.accumulate(curve[::-1])[::-1]


def first_crossing(curve: np.ndarray, target: float) -> int | None:
    """Return the index of the first value that is at most `target`, or None."""
    hits = np.flatnonzero(curve <= target)
    return int(hits[0]) if hits.size else None


def interpolate_crossing(curve: np.ndarray, times: np.ndarray, target: float) -> float:
    """Return the time at which the piecewise linear `curve` first meets `target`, or infinity."""
    hit = first_crossing(curve, target)
    if hit is None:
        return math.inf
    if hit == 0 or not np.isfinite(curve[hit - 1 : hit + 1]).all():
        return float(times[hit])
    share = (curve[hit - 1] - target) / (curve[hit - 1] - curve[hit])
    return float(times[hit - 1] + share * (times[hit] - times[hit - 1]))


def time_above(curve: np.ndarray, times: np.ndarray, target: float) -> float:
    """Return the time that `curve` spends above `target`, given evenly spaced `times`.

    For a falling curve this is the time to target. Unlike the first or the last crossing, it
    changes by at most one evaluation interval for each dip or spike of a noisy curve.

    >>> time_above(np.array([4.0, 1.0, 3.0, 1.0, 1.0]), np.arange(5.0), 2.0)
    1.5
    """
    return float(np.interp(target, np.sort(curve), times[::-1]))
