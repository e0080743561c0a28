"""Finding the header among the first rows of a table."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from itertools import pairwise
from operator import eq
from statistics import median

from asgrad._base.tables.cells import estimate_number, is_missing_number, is_number

Fits = Callable[[list[str]], bool]
"""Returns True for a row that has the required column names."""


def find_header(rows: Sequence[list[str]], fits: Fits) -> int:
    """Return the index of the fullest row with the names, or else of the first that is no title."""
    sizes = [sum(map(bool, row)) for row in rows]
    usual = median([size for size in sizes if size][-20:])
    ranks = []
    for index, (row, size) in enumerate(zip(rows, sizes, strict=True)):
        if (2 * size >= usual or (size > 1 and len(row) >= usual)) and fits(row):
            ranks.append((2, not any(map(is_number, row)), size))
            if ranks[-1][1] and size >= usual:
                return index
        else:
            ranks.append((2 * size > usual or (size > 0 and is_number(row[0])), False, 0))
    return ranks.index(max(ranks))


def is_header(first: list[str], below: Sequence[list[str]], fits: Fits) -> bool | None:
    """Return True if the row `first` names the rows `below` it, and None in doubt."""
    rows = [row for row in below if row != first]
    # The required names may have been found among the values of a table without a header.
    is_named = fits(first)
    if is_named and not any(any(map(eq, row, first, strict=False)) and fits(row) for row in rows):
        return True
    width = max(map(len, rows), default=0)
    is_data = _is_data(first, [row + [""] * (width - len(row)) for row in rows])
    return None if is_data is None and not is_named else not is_data


def has_data_above(above: Sequence[list[str]], below: list[str]) -> bool:
    """Return True if rows `above` the header have numbers in the same cells as the row `below`."""
    pattern = list(map(is_number, below))
    count = sum(all(row) and list(map(is_number, row)) == pattern for row in above)
    return any(pattern) and count > (5 if len(below) < 3 else 0)  # a few pairs may be settings


def _is_data(first: Sequence[str], rows: Sequence[Sequence[str]]) -> bool | None:
    """Return True if the row `first` fits the `rows` below it, and None in doubt."""
    numbers: list[float] = []
    columns: list[list[float]] = []
    n_words = 0
    n_recurring = 0
    n_new = 0
    for cell, column in zip(first, zip(*rows, strict=True), strict=False):
        present = [value for value in column if not is_missing_number(value)]
        if is_missing_number(cell) or not present:
            continue
        if 2 * sum(map(is_number, present[:50])) <= len(present[:50]):
            n_recurring += cell in present
            n_new += cell not in present and 2 * len(set(present)) <= len(present)
        elif is_number(cell):
            number, *others = map(estimate_number, filter(is_number, [cell, *present]))
            numbers.append(number)
            columns.append(others)
        else:
            n_words += cell not in present
    # A word above numbers is a name, unless it is a stray cell among many that fit.
    if 2 * n_words >= len(numbers) + n_recurring:
        return False
    if not numbers or n_recurring > n_new:
        return n_recurring > n_new
    if len(numbers) > 2 and numbers == list(range(len(numbers))):  # as pandas names columns
        return False
    if _is_near(numbers, columns) and not _may_be_names(numbers, columns):
        return True
    steps = {b - a for a, b in pairwise(numbers)}
    is_series = len(numbers) > 2 and len(steps) == 1 and min(steps) > 0
    return False if is_series or n_new > n_recurring else None


def _may_be_names(numbers: list[float], columns: list[list[float]]) -> bool:
    """Return True for ordered integers that are years, or stand above fractions."""
    is_monotonic = numbers in (sorted(set(numbers)), sorted(set(numbers), reverse=True))
    if len(numbers) < 2 or not is_monotonic or any(number % 1 for number in numbers):
        return False
    are_years = all(1900 <= number <= 2100 for number in numbers)
    return are_years or all(2 * sum(x % 1 != 0 for x in c) > len(c) for c in columns)


def _is_near(numbers: list[float], columns: list[list[float]]) -> bool:
    """Return True if nearly all `numbers` are of the size of those in their column."""
    n_near = 0
    for number, column in zip(numbers, columns, strict=True):
        margin = max(max(column) - min(column), abs(max(column)) / 2)
        n_near += min(column) - margin <= number <= max(column) + margin
    return 4 * n_near >= 3 * len(numbers)


def has_row_names(header: Sequence[str], rows: Sequence[Sequence[str]], *, may_split: bool) -> bool:
    """Return True if each row opens with a unique name that the header omits, as R writes it.

    `may_split` states that the extra cell could instead come from an unquoted decimal comma.
    """
    if not rows or any(len(row) != len(header) + 1 for row in rows):
        return False
    names = [row[0].strip() for row in rows]
    if len(set(names)) < len(names) or not any(row[-1].strip() for row in rows):
        return False
    if any(is_number(name) and not name.isdecimal() for name in names):
        return False
    texts = [",".join(row) for row in rows]
    has_points = any(re.search(r"(^|,)-?\d*\.\d+(,|$)", text) for text in texts)
    has_pairs = all(re.search(r"(^|,)-?\d+,\d+(,|$)", text) for text in texts)
    return not may_split or has_points or not has_pairs
