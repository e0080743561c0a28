"""Typos and codes in a numeric column, which would set its scale and hide its other values.

The bulk of a column is the range of at least 20 distinct values without the two smallest and the
two largest. A value is far if it lies over ten such widths outside, or more on the side of a heavy
tail, where real values such as the largest country's GDP are that far out. A repeated -99, 999,
-9999 or the like is far if its distance from the other values is over twice their range. In any
column, up to 2% of the values on each side are far if a gap of ten such ranges sets them apart.

A typo affects one cell, whereas a real extreme, such as a year of the plague, shows in others too.
So a value other than such a code stays if another feature of its row is extreme without being far,
or if the row has three different far values. The others may be real too, so features mark them.
"""

from __future__ import annotations

import math

import numpy as np

from asgrad.errors import pluralize, short_repr
from asgrad.problems.datasets.table import Table

CODES = [-99, *(sign * (10**n - 1) for n in range(3, 13) for sign in (-1, 1))]
_MIN_DISTINCT, _N_TRIMMED, _FAR_WIDTHS = 20, 2, 10
_MIN_ALIKE, _QUARTILES = 3, np.array([0.25, 0.5, 0.75])
_MAX_APART, _MIN_CENTRAL = 0.02, 3  # the share on each side, and the distinct values between them
_TAIL_WIDTHS = 3  # per interquartile range between the median and an end of the bulk


type Limits = dict[str, list[float]]
"""For some columns, the range of the values that are not far, and of those that are not extreme."""


def fit_limits(table: Table, names: list[str]) -> Limits:
    """Return the limits of those columns `names` that have any."""
    limits, largest = {}, np.finfo(np.float64).max  # JSON has no infinity
    for name in names if table.limits_values else ():
        values = table.columns[name]
        known, distinct = _sort(values)
        low, high = _widen_bulk(distinct, _FAR_WIDTHS, _TAIL_WIDTHS)
        gaps = _find_gaps(known, distinct)
        low, high = max(low, gaps[0]), min(high, gaps[1])
        is_far = _is_outside(values, low, high)
        has_numbers = is_far.any() and table.labels.dtype != object
        labels = _widen_bulk(_sort(table.labels)[1], 1) if has_numbers else None
        if labels and _is_outside(table.labels[is_far], *labels).any():
            low, high = -np.inf, np.inf  # an extreme label shows that such values are real
        elif table.options.missing is None and (codes := find_codes(values)):
            others = values[~np.isin(values, CODES) & ~np.isnan(values)]
            low = max([low, *(code + 0.5 for code in codes if code < others.min())])
            high = min([high, *(code - 0.5 for code in codes if code > others.max())])
        if any(map(math.isfinite, ends := [low, high, *_widen_bulk(distinct, 1)])):
            limits[name] = [float(max(-largest, min(end, largest))) for end in ends]
    return limits


def blank_far_values(
    columns: dict[str, np.ndarray], limits: Limits
) -> tuple[dict[str, np.ndarray], dict[str, str]]:
    """Return numeric `columns` with NaN for their far values, and a note on each such column."""
    far = {name: _is_outside(columns[name], *ends[:2]) for name, ends in limits.items()}
    if not any(mask.any() for mask in far.values()):
        return columns, {}
    is_real = np.any([_is_outside(columns[n], *limits[n][2:]) & ~far[n] for n in far], axis=0)
    for row in np.flatnonzero(np.sum(list(far.values()), axis=0) >= _MIN_ALIKE):
        is_real[row] |= len({columns[n][row] for n in far if far[n][row]}) >= _MIN_ALIKE
    blanked, notes = dict(columns), {}
    for name, is_far in far.items():
        if (mask := is_far & (~is_real | np.isin(columns[name], CODES))).any():
            blanked[name] = np.where(mask, np.nan, columns[name])
            notes[name] = _describe(name, columns[name][mask])
    return blanked, notes


def mark_rows(values: np.ndarray, blanked: np.ndarray, ends: list[float], side: str) -> np.ndarray:
    """Return 1 for the `blanked` values that were "below" or "above" the limits `ends`."""
    return np.where(np.isnan(blanked), values < ends[0] if side == "below" else values > ends[1], 0)


def find_far_values(numbers: np.ndarray, low: float, high: float) -> np.ndarray:
    """Return the new `numbers` that are over ten widths outside the training range.

    For a code such as 9999, one width is enough, and so is a minus sign if training had none.
    """
    if not (outside := numbers[_is_outside(numbers, low, high)]).size:
        return np.asarray(outside)
    gaps, width = np.maximum(low - outside, outside - high), high - low
    is_code = np.isin(outside, CODES) & ((gaps > width) | ((outside < 0) & (low >= 0)))
    return np.asarray(outside[is_code | (gaps > _FAR_WIDTHS * width)])


def _is_outside(values: np.ndarray, low: float, high: float) -> np.ndarray:
    return (values < low) | (values > high)


def _describe(name: str, far: np.ndarray) -> str:
    """Return the note on the `far` values of the column `name`."""
    distinct = np.unique(far)
    listed = ", ".join(f"{value:g}" for value in distinct[:3]) + (", ..." * (distinct.size > 3))
    return f"{pluralize(far.size, 'far value')} of {short_repr(name)} ({listed}) counted as missing"


def find_codes(values: np.ndarray) -> list[int]:
    """Return the repeated codes for missing values that are far from the other `values`."""
    if values.dtype == object or {np.fmin.reduce(values), np.fmax.reduce(values)}.isdisjoint(CODES):
        return []
    is_code = np.isin(values, CODES)
    others = values[~is_code & ~np.isnan(values)]
    codes, counts = np.unique(values[is_code], return_counts=True)
    repeated = codes[counts > 1] if others.size else ()
    return [int(code) for code in repeated if abs(others - code).min() > 2 * np.ptp(others) > 0]


def _sort(values: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return the sorted `values` that are not missing, and the distinct ones."""
    known = np.sort(values[~np.isnan(values)])
    return known, np.concatenate([known[:1], known[1:][known[1:] > known[:-1]]])


def _find_gaps(known: np.ndarray, distinct: np.ndarray) -> tuple[float, float]:
    """Return limits within the gaps that set a few of the sorted values apart, or no limits."""
    n_apart = int(_MAX_APART * known.size)
    if not n_apart:
        return -np.inf, np.inf
    first, last = known[n_apart], known[-1 - n_apart]
    if np.count_nonzero(~_is_outside(distinct, first, last)) < _MIN_CENTRAL:
        return -np.inf, np.inf
    lower, upper = distinct[:-1], distinct[1:]
    below, above = upper - _FAR_WIDTHS * (last - upper), lower + _FAR_WIDTHS * (lower - first)
    return (
        below[(upper <= first) & (lower < below)].max(initial=-np.inf),
        above[(lower >= last) & (upper > above)].min(initial=np.inf),
    )


def _widen_bulk(distinct: np.ndarray, n_widths: float, per_tail: float = 0) -> tuple[float, float]:
    """Return the bulk of sorted values with at least `n_widths` on each side, or no limits."""
    if distinct.size < _MIN_DISTINCT:
        return -np.inf, np.inf
    low, high = distinct[_N_TRIMMED], distinct[-1 - _N_TRIMMED]
    places = np.arange(distinct.size)  # np.quantile takes ten times as long on a short column
    first, median, third = np.interp(places[-1] * _QUARTILES, places, distinct)
    tails = (per_tail * tail / (third - first) for tail in (median - low, high - median))
    below, above = (max(n_widths, tail) * (high - low) for tail in tails)
    return low - below, high + above
