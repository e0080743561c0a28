"""Typos and codes in a numeric column, which would set its scale and hide its other values.

The bulk of a column is the range of at least 20 distinct values without the two smallest and the
two largest. A value is far if it lies over ten such widths outside. So is a repeated -99, 999,
-9999 or the like whose distance from the other values is over twice their range.
"""

from __future__ import annotations

import numpy as np

from asgrad.errors import pluralize, short_repr
from asgrad.problems.datasets.table import Table

CODES = [-99, *(sign * (10**n - 1) for n in range(3, 13) for sign in (-1, 1))]
_MIN_DISTINCT, _N_TRIMMED, _FAR_WIDTHS = 20, 2, 10


def fit_limits(table: Table, names: list[str]) -> dict[str, tuple[float, float]]:
    """Return the lowest and highest value that is not far, for those columns that have limits."""
    limits = {}
    for name in names if table.limits_values else ():
        values = table.columns[name]
        low, high = _widen_bulk(values, _FAR_WIDTHS)
        is_far = (values < low) | (values > high)
        # A label that is extreme in the same row shows that the value is real.
        if is_far.any() and table.labels.dtype != object:
            least, most = _widen_bulk(table.labels, 1)
            if ((table.labels[is_far] < least) | (table.labels[is_far] > most)).any():
                continue
        if table.options.missing is None and (codes := find_codes(values)):
            others = values[~np.isin(values, CODES) & ~np.isnan(values)]
            low = max([low, *(code + 0.5 for code in codes if code < others.min())])
            high = min([high, *(code - 0.5 for code in codes if code > others.max())])
        if np.isfinite([low, high]).any():
            largest = np.finfo(np.float64).max  # JSON has no infinity
            limits[name] = float(max(low, -largest)), float(min(high, largest))
    return limits


def blank_far_values(values: np.ndarray, limits: tuple[float, float] | None) -> np.ndarray:
    """Return `values` with NaN for those outside the `limits`."""
    if limits is None:
        return values
    return np.where((values < limits[0]) | (values > limits[1]), np.nan, values)


def describe_far_values(name: str, far: np.ndarray) -> str:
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


def _widen_bulk(values: np.ndarray, n_widths: float) -> tuple[float, float]:
    """Return the bulk of `values` with `n_widths` on each side; all numbers if it has none."""
    distinct = np.unique(values[~np.isnan(values)])
    if distinct.size < _MIN_DISTINCT:
        return -np.inf, np.inf
    low, high = distinct[_N_TRIMMED], distinct[-1 - _N_TRIMMED]
    return low - n_widths * (high - low), high + n_widths * (high - low)
