"""Deciding from a column's values whether it is a feature, and whether it reveals the label."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping

import numpy as np

from asgrad._utils.tables.cells import is_date

NUMERIC, CATEGORICAL = "numeric", "categorical"
INDEXES = "row counters and indexes"
_IDENTIFIERS = "identifiers and free text"
_DATES = "dates and times (to use one, derive a column such as age or month)"
FEW_CATEGORIES = 20
"""A column with more values, most of which occur once, identifies the rows."""

_ID_NAME = re.compile(r"(?i:(.*[\s_.-])?(id|uuid)|index)|.*[a-z](Id|ID)|__index_level_\d+__")
_UNNAMED = re.compile(r"Unnamed: \d+")
_SAVED_INDEX = re.compile(r"Unnamed: 0(\.\d+|_[xy])*|__index_level_\d+__")
_INDEX_NAME = re.compile(r"index|idx|level_\d+|row[\s_.]?(names?|no|num|number)", re.IGNORECASE)
_DATE_NAME = re.compile(r"(.*[\s_.-])?(date|datetime|timestamp)([\s_.-].*)?", re.IGNORECASE)
_AMOUNT_TO_DATE = re.compile(r"(?!valid|effective)(.+ to date\b.*|to date .+)")
_QUANTITY = re.compile(
    r"\b(year|yr|age|month|week|day|hour|dose|dosage|concentration|temp|temperature|pressure"
    r"|distance|depth|wavelength|frequency|speed|price|mg|kg|ml|mm|cm|km)s?\b"
)
"""Words for quantities that studies vary in even steps, which values alone cannot tell apart."""
_MIN_STEPPED_ROWS = 50  # fewer values in steps of 5 or 10 are more likely levels than a counter
_YEARS = 1800, 2050
_CALENDAR_RANGES = {(0, 11), (0, 23), *((1, n) for n in (12, 24, 31, 52, 53, 365, 366))}
_TIME_OF_DAY = re.compile(r"minute|second", re.IGNORECASE)
_MIN_DATE_NUMBER = 10_000  # spreadsheets count days since 1900, and logs seconds since 1970
_RECENT_DAYS = 40_179, 51_136  # the years 2010 to 2039
_CHANCE = 1e-6


def is_missing(values: np.ndarray) -> np.ndarray:
    """Return the boolean mask of the missing values in a column of a `Table`."""
    mask: np.ndarray = values == "" if values.dtype == object else np.isnan(values)
    return mask


def choose_role(
    name: str, values: np.ndarray, *, is_index: bool, is_requested: bool, legacy: bool
) -> str:
    """Return a column's role: "numeric", "categorical", or why it is dropped ("empty columns").

    A column that the user has requested is dropped only if it is empty or constant.
    """
    is_text, present = values.dtype == object, values[~is_missing(values)]
    distinct = set(present) if is_text else np.unique(present)
    if len(distinct) == 0:
        return "empty columns"
    if not is_requested and _holds_dates(name, present, legacy=legacy):
        return _DATES
    if len(distinct) == 1 and not (is_text and present.size < values.size):
        return "constant columns"
    is_unique = len(distinct) == values.size > 2
    is_integer = not is_text and (present == np.round(present)).all()
    is_id = is_integer and (_ID_NAME.fullmatch(name) or (is_unique and _UNNAMED.fullmatch(name)))
    identifies = is_unique or len(distinct) > max(FEW_CATEGORIES, present.size / 2)
    if is_requested:
        return CATEGORICAL if is_text or (is_id and not identifies) else NUMERIC
    if (is_text or is_id) and identifies:
        return _IDENTIFIERS
    return INDEXES if is_index else CATEGORICAL if is_text or is_id else NUMERIC


def _holds_dates(name: str, present: np.ndarray, *, legacy: bool) -> bool:
    """Return True for dates as text, as 20250131, or as serial numbers."""
    if present.dtype == object:
        return bool(np.mean([is_date(cell) for cell in present[:1000]]) > 0.5)
    low, high = present.min(), present.max()
    is_named = bool(_DATE_NAME.fullmatch(name) and low > _MIN_DATE_NUMBER)
    if legacy:
        return is_named
    is_integer = bool((present == np.round(present)).all())
    if is_integer and low > 1900_00_00 and high < 2100_00_00:
        month, day = present // 100 % 100, present % 100
        if ((month >= 1) & (month <= 12) & (day >= 1) & (day <= 31)).all():
            return is_named or np.unique(month).size > 2
    if not is_named or _AMOUNT_TO_DATE.fullmatch(_to_words(name)):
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


def _to_words(name: str) -> str:
    """Return a column's name as words in lower case: "dose mg" for "doseMg" and "DOSE_MG"."""
    return " ".join(re.findall(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])", name)).lower()


def is_saved_index(name: str) -> bool:
    """Return True for a name that a program gives to an index."""
    return any(form.fullmatch(name) for form in (_SAVED_INDEX, _UNNAMED, _INDEX_NAME))


def find_indexes(header: list[str], columns: Mapping[str, np.ndarray]) -> set[str]:
    """Return the names of the `columns` that number the rows. `header` lists all columns.

    Programs write indexes before the data, so the leading columns need less evidence.
    """
    indexes, is_leading = set(), True
    for name in header:
        values = columns.get(name)
        is_index = values is not None and bool(
            _SAVED_INDEX.fullmatch(name)
            or (is_leading and _UNNAMED.fullmatch(name))
            or (values.dtype != object and _counts_rows(name, values, is_leading=is_leading))
        )
        is_leading &= is_index
        if is_index:
            indexes.add(name)
    return indexes


def _counts_rows(name: str, values: np.ndarray, *, is_leading: bool) -> bool:
    """Return True if a numeric column counts the rows, possibly filtered, shuffled or restarted."""
    present = values[~np.isnan(values)]
    if present.size < max(4, 0.99 * values.size - 1) or (present != np.round(present)).any():
        return False
    if np.abs(present).max() > 2**53:
        return False
    distinct, counts = np.unique(present.astype(np.int64), return_counts=True)
    if distinct.size < 2:
        return False
    if is_leading and _INDEX_NAME.fullmatch(name):
        return True
    gaps = np.diff(distinct)
    is_years = _YEARS[0] <= distinct[0] and distinct[-1] <= _YEARS[1] and gaps.min() <= 10
    is_levels = np.gcd.reduce(gaps) > 1 and distinct.size < _MIN_STEPPED_ROWS
    if is_years or is_levels or _QUANTITY.search(_to_words(name)):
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


def predicts_label(values: np.ndarray, labels: np.ndarray, codes: np.ndarray) -> bool:
    """Return True if one column determines the label, and that is unlikely to be chance.

    `codes` numbers the distinct `labels` from 0. A text column must have one label per category. A
    numeric column must separate the classes by thresholds, or be linear in a numeric label.
    """
    is_present = ~is_missing(values)
    if 2 * is_present.sum() < values.size:
        return False
    values, labels, codes = values[is_present], labels[is_present], codes[is_present]
    counts = np.bincount(codes)
    if np.count_nonzero(counts) < 2:
        return False
    if values.dtype == object:
        first: dict[str, int] = {}
        if any(first.setdefault(v, code) != code for v, code in zip(values, codes, strict=True)):
            return False
        # The chance that each repeat of a category has the label of its first row.
        agreement = float(np.sum((counts / values.size) ** 2))
        is_rare = counts.max() > values.size - 5
        return not is_rare and agreement ** (values.size - len(first)) < _CHANCE
    if labels.dtype != object and values.size >= 10 and np.ptp(values) > 0:
        with np.errstate(all="ignore"):
            if abs(np.corrcoef(values, labels)[0, 1]) > 1 - 1e-9:
                return True
    low, high = np.full(counts.size, np.inf), np.full(counts.size, -np.inf)
    np.minimum.at(low, codes, values)
    np.maximum.at(high, codes, values)
    order = np.argsort(low)[: np.count_nonzero(counts)]
    if (high[order[:-1]] >= low[order[1:]]).any():
        return False
    # The share of the orders of the rows in which each class is contiguous.
    log_orders = math.lgamma(order.size + 1) + sum(math.lgamma(count + 1) for count in counts)
    return log_orders - math.lgamma(values.size + 1) < math.log(_CHANCE)
