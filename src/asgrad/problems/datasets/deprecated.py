"""Rules by which releases 414abba2 and 0.2.0 dropped columns and rows.

Their runs need them. The current reader warns if it keeps a column that they would drop.
"""

from __future__ import annotations

import math
import re
from typing import TYPE_CHECKING

import numpy as np

from asgrad._utils.tables.cells import is_date
from asgrad.errors import short_repr
from asgrad.problems.datasets.column_roles import INDEX_NAME, QUANTITY, count_months, to_words

if TYPE_CHECKING:
    import pyarrow as pa

_TOTAL = re.compile(r"(grand )?(totals?|sum|summe|gesamt):?", re.IGNORECASE)
_DATE_NAME = re.compile(r"(.*[\s_.-])?(date|datetime|timestamp)([\s_.-].*)?", re.IGNORECASE)
_AMOUNT_TO_DATE = re.compile(r"(?!valid|effective)(.+ to date\b.*|to date .+)")
_MIN_STEPPED_ROWS = 50  # fewer values in steps of 5 or 10 are more likely levels than a counter
_YEARS = 1800, 2050
_CALENDAR_RANGES = {(0, 11), (0, 23), *((1, n) for n in (12, 24, 31, 52, 53, 365, 366))}
_TIME_OF_DAY = re.compile(r"minute|second", re.IGNORECASE)
_MIN_DATE_NUMBER = 10_000  # spreadsheets count days since 1900, and logs seconds since 1970
_RECENT_DAYS = 40_179, 51_136  # the years 2010 to 2039


def holds_dates(name: str, present: np.ndarray, *, by_name_only: bool) -> bool:
    """Return True for dates as text, as 20250131, or as serial numbers."""
    if present.dtype == object:
        return bool(np.mean([is_date(cell) for cell in present[:1000]]) > 0.5)
    low, high = present.min(), present.max()
    is_named = bool(_DATE_NAME.fullmatch(name) and low > _MIN_DATE_NUMBER)
    if by_name_only:
        return is_named
    is_integer = bool((present == np.round(present)).all())
    if n_months := count_months(present):
        return is_named or n_months > 2
    if not is_named or _AMOUNT_TO_DATE.fullmatch(to_words(name)):
        # Amounts of this size rarely vary as little as the days of three recent years do.
        is_recent = is_integer and _RECENT_DAYS[0] <= low and high <= _RECENT_DAYS[1]
        return bool(is_recent and high - low <= 3 * 365 and np.unique(present).size >= 10)
    if high < 1e6 and not is_integer and (present == np.round(present, 2)).all():  # cents
        return False
    ranges = [
        (1e4 if is_integer else 29_221, 54_789),  # days from 1927, times from 1980; both to 2049
        (1900_01, 2099_12),
        (1e13, 2.1e13),  # 20250131120000
        *((1e8 * unit, 4.2e9 * unit) for unit in (1, 1e3, 1e6, 1e9)),  # Unix time, 1973 to 2103
    ]
    # Percentiles, because a distant date often stands for "none".
    low, high = np.percentile(present, [10, 90])
    return any(first <= low and high <= last for first, last in ranges)


def counts_rows(name: str, values: np.ndarray, *, is_leading: bool) -> bool:
    """Return True if a numeric column counts the rows, possibly filtered, shuffled or restarted."""
    present = values[~np.isnan(values)]
    if present.size < max(4, 0.99 * values.size - 1) or (present != np.round(present)).any():
        return False
    if np.abs(present).max() > 2**53:
        return False
    distinct, counts = np.unique(present.astype(np.int64), return_counts=True)
    if distinct.size < 2:
        return False
    if is_leading and INDEX_NAME.fullmatch(name):
        return True
    gaps = np.diff(distinct)
    is_years = _YEARS[0] <= distinct[0] and distinct[-1] <= _YEARS[1] and gaps.min() <= 10
    is_levels = np.gcd.reduce(gaps) > 1 and distinct.size < _MIN_STEPPED_ROWS
    if is_years or is_levels or QUANTITY.search(to_words(name)):
        return False
    if is_leading and present[0] in (0, 1) and (np.diff(present) == 1).all():
        return True
    return _avoids_repeats(distinct, present.size) or (
        not _TIME_OF_DAY.search(name)
        and _restarts(present, distinct, counts, is_leading=is_leading)
    )


def _avoids_repeats(distinct: np.ndarray, n_rows: int) -> bool:
    """Return True if integers repeat far less often than measurements of their range would.

    Independent draws from r possible values repeat least if they are uniform, and then n draws have
    r(1 − (1 − 1/r)ⁿ) distinct values on average. The order of the rows does not matter.
    """
    gaps, n_repeats = np.diff(distinct), n_rows - distinct.size
    step = np.gcd.reduce(gaps)
    n_possible = (distinct[-1] - distinct[0]) // step + 1
    expected = n_rows + n_possible * math.expm1(n_rows * math.log1p(-1 / n_possible))
    # Blocks such as 1 to 60 and 1001 to 1060 are dense, although their range is not.
    is_dense = gaps.size >= 9 and np.mean(gaps == step) >= 0.8 and n_repeats <= 0.05 * n_rows
    return bool(is_dense or expected >= 7 + 5 * n_repeats)


def _restarts(
    values: np.ndarray, distinct: np.ndarray, counts: np.ndarray, *, is_leading: bool
) -> bool:
    """Return True for the index of concatenated tables."""
    if (distinct[0], distinct[-1]) in _CALENDAR_RANGES:
        return False
    if distinct[0] not in (0, 1) and (distinct.size < 32 or np.ptp(counts) == 0):  # a repeated grid
        return False
    if distinct.size < (10 if is_leading else 32):  # short cycles are usually designed features
        return False
    steps = np.diff(values)
    n_runs = 1 + np.count_nonzero(steps < 0)
    # Filtering leaves gaps, but each run still rises strictly. Sorted measurements have ties.
    is_ordered = n_runs > 1 and values.size >= 10 * n_runs and (steps != 0).all()
    is_complete = distinct[-1] - distinct[0] == distinct.size - 1 and (np.diff(counts) <= 0).all()
    is_long = distinct.size >= max(32, counts[0])
    is_shuffled = is_leading and is_complete and is_long and distinct[0] in (0, 1)
    return bool((is_ordered and np.median(steps) <= 3) or (is_shuffled and (steps < 0).any()))


def remove_footer(columns: list[pa.Array], name: str, notes: list[str]) -> list[pa.Array]:
    """Return the columns of the file `name` without totals and remarks at the end; add notes."""
    for _ in range(5):
        if not (text := _get_footer(columns)):
            break
        notes.append(f"the row {short_repr(text)} at the end of {name} is skipped")
        columns = [column[:-1] for column in columns]
    return columns


def _get_footer(columns: list[pa.Array]) -> str:
    """Return the text that opens the last row if that is a total or a remark, else ""."""
    if len(columns[0]) < 2:
        return ""
    filled = [(column, text) for column in columns if (text := column[-1].as_py())]
    column, text = filled[0]
    is_remark = len(filled) == 1 and len(columns) > 2 and any(map(str.isalpha, text))
    is_footer = (is_remark or _TOTAL.fullmatch(text)) and text not in column[:-1].to_pylist()
    return text if is_footer else ""
