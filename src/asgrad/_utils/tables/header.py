"""Detection of the separator and the header row of a CSV file."""

from __future__ import annotations

import csv
import re
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from io import StringIO
from itertools import islice, pairwise
from typing import Any, NamedTuple

from asgrad._utils.tables.cells import estimate_number, is_missing_number, is_number
from asgrad._utils.text_io import MAX_LINE_BYTES

SEPARATORS = {",": "commas", ";": "semicolons", "\t": "tabs", "|": "pipes", " ": "spaces"}
_COMMON = ",;\t"
_SEARCH_ROWS = 50
"""Number of rows searched for the header; exported files may have titles above it."""

Score = Callable[[list[str]], int]
"""Rates a row as the header: 2 if it has all required columns, 1 if it has some, otherwise 0."""


class Start(NamedTuple):
    """The first row of a table: its separator, its number in the file from 1, and its cells."""

    separator: str
    number: int
    cells: list[str]


def read_csv_rows(text: str, separator: str, *, strict: bool = False, trim: bool = True) -> Any:
    """Return a CSV reader for a string. `trim` skips the spaces that open a cell."""
    file = StringIO(text, newline="")
    return csv.reader(file, delimiter=separator, skipinitialspace=trim, strict=strict)


def find_header(text: str, score: Score) -> Start:
    """Return the row that most resembles a header with the required columns."""
    best, best_rank = Start(",", 0, [""]), (0, 0, 0)
    for separator in SEPARATORS:
        rows = _read_top(text, separator)
        for index, row in enumerate(rows):
            names = row.cells
            clean = [name for name in names if set(_COMMON).isdisjoint(name)]
            if separator not in _COMMON:  # pipes and spaces also occur in titles and in text
                below = next((r.cells for r in rows[index + 1 :]), [])
                if len(clean) < len(names) or len(below) < 2:
                    continue
                if separator == " " and (abs(len(below) - len(names)) > 1 or score(names) < 2):
                    continue
            n_words = sum(name[:1].isalpha() for name in clean) if len(names) > 1 else 0
            rank = score(names), n_words, len(clean)
            if rank[0] == 2:
                return row
            if rank > best_rank:
                best, best_rank = row, rank
    return best


def find_first_row(text: str) -> Start:
    """Return the first row of a table whose column names are unknown, below any title."""
    best, best_rank = Start(",", 0, [""]), (False, False, 0.0, False, 0)
    for separator in SEPARATORS:
        if not (rows := _read_top(text, separator)):
            continue
        ((width, n_rows),) = Counter(len(row.cells) for row in reversed(rows)).most_common(1)
        cells = [cell for row in rows for cell in row.cells]
        is_clean = [set(_COMMON + "|").isdisjoint(cell) or is_number(cell) for cell in cells]
        share = round(sum(is_clean) / len(cells), 1)
        rank = width > 1, 2 * n_rows > len(rows), share, separator != " ", width
        if rank > best_rank:
            best = next((row for row in rows if not _is_title(row.cells, width)), rows[0])
            best_rank = rank
    return best


def _read_top(text: str, separator: str) -> list[Start]:
    """Return the rows at the top of a file that are not blank."""
    rows, reader = [], read_csv_rows(text[: 2 * MAX_LINE_BYTES], separator)
    with suppress(csv.Error):  # a cell is too long, as it may be with the wrong separator
        for number, row in enumerate(islice(reader, _SEARCH_ROWS), 1):
            if any(cells := [cell.strip() for cell in row]):
                rows.append(Start(separator, number, cells))
    return rows


def _is_title(cells: list[str], width: int) -> bool:
    """Return True if a row is text that fills little of a table with `width` columns."""
    filled = [cell for cell in cells if cell]
    is_short = len(filled) == 1 or 2 * len(cells) <= width
    return is_short and not is_number(filled[0])


def is_data(
    first: Sequence[str], rows: Sequence[Sequence[str]], *, guess: bool = False
) -> bool | None:
    """Return True if the row `first` fits the `rows` below it, and False if it names them.

    In doubt, return None, or with `guess` the likelier of the two.
    """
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
    is_near = _is_near(numbers, columns)
    may_be_names = _may_be_names(numbers, columns)
    if is_near and not may_be_names:
        return True
    steps = {b - a for a, b in pairwise(numbers)}
    is_series = len(numbers) > 2 and len(steps) == 1 and min(steps) > 0
    if is_series or n_new > n_recurring:
        return False
    if not guess:
        return None
    return (is_near or not may_be_names) and list(first) != ["0", "1"]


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
