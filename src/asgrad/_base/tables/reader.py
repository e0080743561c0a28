"""The table reader. It imports pyarrow, so callers import it when they need it."""

from __future__ import annotations

import csv
import os
import re
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from io import BytesIO, StringIO, TextIOWrapper
from itertools import chain, islice
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from asgrad._base.tables import header as headers
from asgrad._base.tables.arrays import from_numpy, from_texts, is_filled, to_numpy
from asgrad._base.tables.cells import is_number
from asgrad._base.tables.column import Column
from asgrad._base.tables.decisions import UNSTATED_ENCODING, Decisions
from asgrad._base.tables.grid import Grid
from asgrad._base.tables.names import is_position, list_names, name_key
from asgrad._base.tables.sheets import FORMULA, is_workbook, read_sheets
from asgrad._base.tables.typed_table import is_parquet, read_typed_table
from asgrad._base.text_io import MAX_LINE_BYTES, read_text
from asgrad.errors import AsgradError, pluralize, short_repr

type _Rows = Iterator[tuple[int, list[str]]]  # the line and the cells of each row
type _Top = list[tuple[int, list[str]]]

_SEPARATORS = {",": "commas", ";": "semicolons", "\t": "tabs", "|": "pipes", " ": "spaces"}
_TOP_ROWS, _TOP_CELLS = 500, 50_000  # the part that is searched for the header
_SAMPLE_ROWS = 20
_RULE = re.compile(r"[\s:+]*---[-\s:+]*")  # below the header in Markdown and in shells


@contextmanager
def _allow_long_cells() -> Iterator[None]:
    """Let a cell fill a line. The limit of `csv` is global, so it is restored."""
    limit = csv.field_size_limit(max(MAX_LINE_BYTES, csv.field_size_limit()))
    try:
        yield
    finally:
        csv.field_size_limit(limit)


@_allow_long_cells()
def read_grid(grid: Grid, source: Any, fits: headers.Fits, stored: Decisions) -> Grid:
    """Fill an empty `grid` from a file, a folder of Parquet files or a data frame, and return it.

    `fits` recognizes the header. With the decisions of a `stored` run, nothing is detected.
    """
    path = Path(os.path.expanduser(source)) if isinstance(source, str | Path) else None
    if path is None or is_parquet(path):
        return read_typed_table(grid, path or source)
    layout, exact, is_quoted = stored.get("layout", {}), set[str](), False
    if is_workbook(path):
        sheets, exact = read_sheets(grid.caller, path, grid.check_size, "" if stored else FORMULA)
        layout = layout or _choose_sheets(grid, sheets, fits)
        parts = [sheets[title] for title in (layout["sheet"], *layout.get("further_sheets", ()))]
        rows: _Rows = enumerate(chain(*parts), 1)
        n_lines, width = sum(map(len, parts)), 0
    else:
        encodings = [layout.get("encoding", UNSTATED_ENCODING)] if layout else grid.encodings
        text, encoding, is_unsure = read_text(grid.caller, source, encodings)
        layout = layout or {"sheet": "", "separator": _find_separator(text, fits)}
        if encoding != "utf-8":
            layout = layout | {"encoding": encoding}
            grid.notes.append(f"the encoding is {encoding}")
            if is_unsure and (word := re.search(r"[A-Za-z]{0,20}[^\0-\x7f]\w{0,20}", text)):
                grid.notes[-1] += f"; if {word[0]!r} is garbled, give the option encoding"
        if layout["separator"] != ",":
            grid.notes.append(f"the columns are separated by {_SEPARATORS[layout['separator']]}")
        n_lines, is_quoted = max(text.count("\n"), text.count("\r")), '\n"' in text[:10_000]
        # Rows may be far longer than the header. Runs of spaces do not make cells.
        width = text.count(layout["separator"]) // (n_lines + 1) * (layout["separator"] != " ")
        rows = _split(grid, text.encode(), layout["separator"], len(layout.get("names", ())))
        del text
    grid.layout, grid.has_header = layout, stored.get("has_header", grid.has_header)
    if not stored:
        rows = chain(top := _take_top(rows), rows)
        grid.layout = layout | _find_start(grid, top, fits, is_quoted)
    grid.header = grid.layout["names"]
    grid.check_size(n_lines, max(width, len(grid.header)))
    _collect(grid, islice(rows, grid.layout["rows_above_data"], None), exact)
    return grid


def has_names(names: Iterable[str]) -> headers.Fits:
    """Return the test for a header with `names`. A number is a name if it can be no position."""
    keys = {name_key(name): int(name) if is_position(name) else None for name in names}

    def fits(row: list[str]) -> bool:
        wanted = {key for key, place in keys.items() if place is None or place >= len(row) > 1}
        return bool(wanted) and wanted <= set(map(name_key, row))

    return fits


def _find_separator(text: str, fits: headers.Fits) -> str:
    """Return the separator that gives a header with the names, and else the most regular rows."""
    lines = list(islice(StringIO(text[: 2 * MAX_LINE_BYTES], newline=""), _TOP_ROWS))

    def rank(separator: str) -> tuple[float, ...]:
        top: _Top = []
        with suppress(csv.Error):  # a cell is too long, as it may be with the wrong separator
            rows = csv.reader(lines, delimiter=separator, skipinitialspace=True)
            top = _take_top(enumerate(filter(any, rows)))
        if not (last := [row for _, row in top[-_SAMPLE_ROWS:]]):  # they are free of titles
            return ()
        ((width, count),) = Counter(map(len, reversed(last))).most_common(1)
        named = next(filter(fits, (_clean([row], separator)[0] for row in top[:_SAMPLE_ROWS])), [])
        is_named = named and (separator in ",;\t" or abs(len(named) - width) < 2)
        cells = [cell.strip() for row in last for cell in row[:20]]
        n_clean = sum(not re.search(r"[,;\t|]", cell) or is_number(cell) for cell in cells)
        is_whole = len(named) > 1 or len(named) == width  # a single column may have commas
        return (
            bool(is_named and is_whole), width > 1, 2 * count > len(last),
            round(n_clean / max(1, len(cells)), 1), separator != " ", width,
        )  # fmt: skip

    sample = "".join(lines)
    return max((sign for sign in _SEPARATORS if sign in sample or sign in ",;"), key=rank)


def _split(grid: Grid, content: bytes, separator: str, width: int) -> _Rows:
    """Yield the rows of a CSV file. `width` is its number of columns, or 0 if that is unknown."""

    def read(*, trim: bool) -> Any:
        file = TextIOWrapper(BytesIO(content), "utf-8", newline="")
        return csv.reader(file, delimiter=separator, skipinitialspace=trim, strict=trim)

    reader = rows = read(trim=True)
    if separator == " ":  # a run of spaces either aligns columns or encloses empty cells
        with suppress(csv.Error):
            sample = list(filter(any, islice(read(trim=False), 100)))[-50:]
            if len(set(map(len, sample))) == 1 and all(map(any, zip(*sample, strict=True))):
                width = width or len(sample[0])
        trimmed = (row[:-1] if row and not row[-1] else row for row in reader)
        pairs = zip(trimmed, read(trim=False), strict=False)
        rows = (exact if len(row) < width == len(exact) else row for row, exact in pairs)
    if separator in "| ":
        rows = ([] if _RULE.fullmatch("".join(row)) else row for row in rows)
    try:
        for row in rows:
            yield reader.line_num, row
    except csv.Error as error:
        grid.fail(f"line {reader.line_num}: {error}")


def _take_top(rows: _Rows) -> _Top:
    """Return the first rows."""
    top, n_cells = [], 0
    for line, row in rows:
        top.append((line, row))
        n_cells += len(row)
        if len(top) >= _TOP_ROWS or (n_cells > _TOP_CELLS and len(top) >= 20):
            break
    return top


def _clean(rows: _Top, separator: str = ",") -> list[list[str]]:
    """Return rows as they would be as a header. NumPy's savetxt writes "# " before that."""
    cleaned = [list(map(str.strip, row)) for _, row in rows]
    for row in filter(None, cleaned):
        row[:1] = [] if row[0] == "#" and separator == " " else [row[0].removeprefix("# ")]
    return cleaned


def _choose_sheets(grid: Grid, sheets: dict[str, list[list[str]]], fits: headers.Fits) -> Decisions:
    """Return the layout that names the first sheet with the required columns, and those like it."""
    tops = ((title, _clean(_take_top(enumerate(rows)))) for title, rows in sheets.items())
    heads = {t: top[headers.find_header(top, fits)] for t, top in tops if any(map(any, top))}
    if not heads:
        raise AsgradError(f"{grid.caller}: {grid.where} is empty.")
    names = heads.pop(best := max(heads, key=lambda title: fits(heads[title])))
    is_new = grid.caller == "predict"  # such rows may or may not have the label
    alike = [t for t, own in heads.items() if {"", *own} == {"", *names} or (is_new and fits(own))]
    if alike and grid.skips(f"{short_repr(best)} and {list_names(alike, 8)} have the same columns"):
        alike = []
    if heads:
        grid.notes.append(f"of {len(heads) + 1} sheets, read {list_names([best, *alike], 8)}")
    return {"sheet": best, "separator": ","} | ({"further_sheets": alike} if alike else {})


def _find_start(grid: Grid, top: _Top, fits: headers.Fits, is_quoted: bool) -> Decisions:
    """Return the column names and the start of the data, and decide on `grid.has_header`."""
    rows = _clean(top, grid.separator)
    if not any(map(any, rows)):
        raise AsgradError(f"{grid.caller}: {grid.where} is empty.")
    start = headers.find_header(rows, fits)
    names, below, line = rows[start], list(filter(any, rows[start + 1 :])), top[start][0]
    if grid.has_header is None:
        grid.has_header = headers.is_header(names, below, fits)
    if grid.has_header is None and grid.expects_header:
        remedy = "decide with --header or --no-header (header= in Python)"
        grid.fail(f"line {line}, {list_names(names, 6)}, may be names or data; {remedy}")
    if not grid.has_header:
        grid.has_header, start = False, headers.find_header(rows, lambda _: False)
        width = max(n for row in rows[start:] for n, cell in enumerate(row, 1) if cell)
        names = [str(i) if i < width else "" for i in range(max(map(len, rows[start:])))]
        start = next((i for i in range(start) if _may_be_data(grid, rows[i], width)), start)
        grid.notes.append("there is no header; the columns are numbered from 0")
    elif below and headers.has_data_above(rows[:start], below[0]) and grid.doubtful_rows != "skip":
        grid.fail(f"there is data above the header in line {line}; move or remove it")
    if any(map(any, rows[:start])):
        grid.notes.append(f"skipped {pluralize(start, 'line')} above the table")
    # A program that quotes its row names would also quote a number with a decimal comma.
    is_long = headers.has_row_names(names, below, may_split=grid.separator == "," and not is_quoted)
    if has_row_names := is_long and (is_quoted or grid.expects_row_names):
        names = ["", *names]
        grid.notes.append("the header has one name too few, so the first column holds row names")
    return {"names": names, "rows_above_data": start + grid.has_header, "row_names": has_row_names}


def _may_be_data(grid: Grid, row: list[str], width: int) -> bool:
    """Return True if a row above a table without a header may be data with missing values.

    Losing a row to predict would shift the others, so those are judged like the rows below.
    """
    has_only_numbers = any(row) and all(map(is_number, filter(None, row)))
    return len(row) >= width and (has_only_numbers or grid.caller == "predict")


def _collect(grid: Grid, rows: _Rows, exact: set[str]) -> None:
    """Give `grid` the columns of `rows`, and the counts of their cells."""
    parts, lines, sizes = [], [np.zeros(0, int)], [np.zeros(0, int)]
    while batch := list(islice(rows, 200)):
        numbers, cells = zip(*batch, strict=True)
        if any(cells):
            parts.append(pc.utf8_trim_whitespace(from_texts(chain.from_iterable(cells))))
        lines.append(np.array(numbers))
        sizes.append(np.fromiter(map(len, cells), int))
    flat = pa.concat_arrays([*parts, from_texts([""])])  # the last cell pads short rows
    del parts
    grid.lines, grid.n_cells, width = np.concatenate(lines), np.concatenate(sizes), grid.width
    ends = np.cumsum(grid.n_cells)
    starts, padding = ends - grid.n_cells, len(flat) - 1
    counts = np.zeros(len(flat) + 1, np.int32)
    np.cumsum(to_numpy(is_filled(flat), bool), out=counts[1:])
    limits = np.minimum(starts + width, ends)
    grid.n_filled, grid.n_beside = counts[limits] - counts[starts], counts[ends] - counts[limits]
    followed = np.flatnonzero((grid.n_beside > 0) & (counts[limits + 1] > counts[limits]))
    extra = flat.take(from_numpy(limits[followed])).to_pylist()
    grid.extra = dict(zip(followed.tolist(), extra, strict=True))
    places = (np.where(starts + j < limits, starts + j, padding) for j in range(len(grid.header)))
    grid.columns = [Column(flat.take(from_numpy(each)), exact=exact) for each in places]
