"""Reading of tables in which each row holds a worker's name and numbers, such as times."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path

import numpy as np

from asgrad._base.tables import cells
from asgrad._base.tables.arrays import to_numpy
from asgrad._base.tables.durations import UNITS
from asgrad._base.tables.grid import Grid
from asgrad._base.tables.names import column_index, normalize_worker_name
from asgrad._base.tables.reader import has_names, read_grid
from asgrad._base.tables.rows import check_widths, find_rows
from asgrad.errors import short_repr

_NUMBER_AND_UNIT = re.compile(r"(.*\d)(\s?[^\W\d_]*)")
_EXPONENTIAL = re.compile(r"\d\.\d+e\+\d\d")


def read_worker_rows(
    caller: str, path: str | Path, units: dict[str, str], encodings: Sequence[str]
) -> tuple[Grid, list[tuple[str, str, list[str]]]]:
    """Return a table, and the location, the worker and the numbers of each of its rows.

    `units` maps each column of numbers to a pattern for its unit, which a row of units must match.
    """
    fits = has_names(["worker", *units])
    grid = read_grid(Grid(caller, str(path), has_header=True, encodings=encodings), path, fits, {})
    label, *values = (column_index(path, name, grid.header) for name in ("worker", *units))
    rows = find_rows(grid, values, [label], lambda cell: cell[0].isdigit())
    rows = check_widths(grid, rows, pads=True)
    for index, pattern in zip(values, units.values(), strict=True):
        for row, cell in list_units(grid, index, rows):
            if not re.fullmatch(pattern, cell.strip("()[] "), re.IGNORECASE):
                grid.fail(f"{grid.header[index]} has the wrong unit {short_repr(cell)}", row)
    columns = [read_names(grid, label, rows)]
    columns += [read_numbers(grid, index, rows, choose_mark(grid, index)) for index in values]
    texts = (np.array(distinct, object)[codes] for distinct, codes in columns)
    return grid, [
        (f"{path}, {grid.locate(row)}", name, numbers)
        for row, name, *numbers in zip(np.flatnonzero(rows), *texts, strict=True)
    ]


def list_units(grid: Grid, index: int, rows: np.ndarray) -> list[tuple[int, str]]:
    """Return the row and the text of a column's filled cells above the `rows` of data."""
    above = grid.columns[index].array[: rows.argmax() if rows.any() else rows.size].to_pylist()
    return [(row, cell) for row, cell in enumerate(above) if not cells.is_missing_number(cell)]


def read_names(
    grid: Grid, index: int, rows: np.ndarray, *, has_exponents: bool = True
) -> tuple[list[str], np.ndarray]:
    """Return the distinct workers in some `rows` of a column, and each row's index into them.

    With `has_exponents`, a name such as 1.000e+01, as NumPy writes it, is the number 10.
    """
    grid.check_cells(index, rows)
    texts, codes = grid.columns[index].get_texts(rows)
    if has_exponents:
        texts = [str(float(text)) if _EXPONENTIAL.fullmatch(text) else text for text in texts]
    indices: dict[str, int] = {}
    merged = [indices.setdefault(normalize_worker_name(text), len(indices)) for text in texts]
    return list(indices), np.array(merged, int)[codes]


def choose_mark(grid: Grid, index: int) -> str:
    """Return a column's decimal mark. Times are not standardized, so 1,250 is never guessed."""
    column, mark = grid.columns[index], grid.find_mark(index)
    is_guess = mark == "." and column.plain is None and not (grid.decimal or column.marks)
    is_ambiguous = not mark or (is_guess and any("," in cell for cell in column.signed))
    grid.check_mark(index, "" if is_ambiguous else mark, grid.estimate(index).odd)
    return mark


def read_numbers(
    grid: Grid, index: int, rows: np.ndarray, mark: str
) -> tuple[list[str], np.ndarray]:
    """Return the distinct cells in some `rows` of a column, and each row's index into them.

    Numbers, whose decimal mark is `mark`, get a point and lose their thousands separators.
    """
    column = grid.columns[index]
    unit = getattr(column.array.type, "unit", "")
    if unit in UNITS or column.is_typed:  # a temporal type keeps its unit
        encoded = (column.array.cast("int64") if unit else column.array).dictionary_encode()
        texts = [f"{value}{unit}" for value in encoded.dictionary.to_pylist()]
        return [*texts, ""], to_numpy(encoded.indices, np.int32, len(texts))[rows]
    grid.check_cells(index, rows)
    texts, codes = column.get_texts(rows)
    for code, text in enumerate(texts if column.plain is None or mark == "," else ()):
        if (match := _NUMBER_AND_UNIT.fullmatch(text)) and (parts := cells.split_digits(match[1])):
            own = mark if mark in (possible := cells.get_possible_marks(parts[1])) else possible[0]
            texts[code] = parts[0] + cells.with_decimal_point(parts[1], own) + parts[2] + match[2]
    return texts, codes
