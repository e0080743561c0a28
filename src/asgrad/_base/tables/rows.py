"""Separation of a table's rows of data from the units, headings and notes around them."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence

import numpy as np

from asgrad._base.tables import cells, summaries
from asgrad._base.tables.decisions import Decisions
from asgrad._base.tables.grid import Grid
from asgrad._base.tables.names import list_names, name_key
from asgrad._base.tables.summaries import names_statistic
from asgrad.errors import pluralize, short_repr

_NOTE = re.compile(r"^([*†‡`]|# )|:( |$)")
_COMMENT = re.compile(r"# |\(\d+ rows?\)$")  # the second ends a query's result in psql
_HINTS = {
    " ": "quote text that contains spaces, and mark missing values with NA",
    ",": "a decimal comma needs quotes around its number, or semicolons between columns, and a "
    "column of remarks needs a name",
    "": "quote text that contains the separator, and name every column",
}
"""Advice on a row with too many cells, by separator."""


def find_rows(
    grid: Grid,
    numeric: Sequence[int],
    keys: Sequence[int],
    is_value: Callable[[str], bool] = str.isdigit,
    known: np.ndarray | bool = False,
) -> np.ndarray:
    """Return the mask of the rows of data, and note the others.

    A row is data if one of its `numeric` columns has a number or a cell that passes `is_value`, or
    if a word there or in the columns `keys` also occurs beside numbers, or if it is `known` to be.
    Otherwise its position decides. Except in training, a name without numbers is data unless it
    reads like a note.
    """
    if not (grid.layout and grid.n_rows):
        return np.ones(grid.n_rows, bool)
    n_filled, index = grid.n_filled, np.arange(grid.n_rows)
    n_values, n_words, n_marks, words = *np.zeros((3, index.size), np.int32), []
    for numbers in map(grid.estimate, numeric):
        has_value = ~np.isnan(numbers.values)
        if numbers.odd[1:]:
            has_value |= numbers.where(is_value)
            n_marks += (is_mark := numbers.where(cells.is_missing_number))
            n_words += (is_word := (numbers.codes > 0) & ~has_value & ~is_mark)
            words.append((numbers.codes, is_word))
        n_values += has_value
    is_numbered = n_values > 0 if numeric else 2 * n_filled > grid.width
    for column in (grid.columns[key] for key in keys):
        texts, codes = column.get_texts()
        words.append((codes, ~np.array([*map(cells.is_missing_number, texts)])[codes]))
    is_known = np.zeros(index.size, bool) | known
    for codes, is_text in words:
        is_known |= is_text & (np.bincount(codes, is_numbered)[codes] > is_numbered)
    is_set_off = np.append(False, n_filled[:-1] == 0) & (n_filled > 0)
    is_set_off &= 2 * is_set_off.sum() <= np.count_nonzero(n_filled) + 2  # else double spacing
    is_repeated = _find_repeated_headers(grid, (n_words > 0) & ~is_known)
    is_comment = _find_comments(grid) & ~is_repeated
    is_numbered &= ~(is_repeated | is_comment)
    _unmark_notes(grid, is_numbered, is_set_off, n_values < len(numeric))

    first, last = index[is_numbered][[0, -1]] if is_numbered.any() else (0, -1)
    is_above, is_below = index < first, index > last
    is_apart = is_set_off | (np.cumsum(is_set_off & is_below) > 0)
    is_units = is_above & (n_words > 0)
    for row in np.flatnonzero(is_above & (n_marks > 0))[:5].tolist():  # dashes stand for no unit
        is_units[row] |= not "".join(grid.get_row(row)).strip("-–—")
    is_heading = (n_filled == 1) & (is_apart | (grid.width > 2))
    is_footer = is_below & (is_apart | (n_words > 0) | ((n_filled < 3) & (n_marks == 0)))
    is_text = (is_heading | is_footer) & ~is_numbered & ~is_known & (n_filled > 0)
    for row in np.flatnonzero(is_text & ~is_apart & ~is_units & (grid.caller != "data")).tolist():
        text = next(filter(None, grid.get_row(row)))
        is_text[row] = _NOTE.search(text) or text.count(" ") > 1 or names_statistic(text)
    is_text |= is_comment
    is_units &= ~(is_known | is_comment)
    for row in (np.flatnonzero(is_repeated[:-1]) + 1).tolist() if is_units.any() else ():
        is_repeated[row] |= grid.get_row(row) == grid.get_row(int(is_units.argmax()))
    rows = (n_filled > 0) & ~(is_text | is_units | is_repeated)

    is_doubtful = rows & (index <= last) & (is_set_off | (n_words > 1) & ~is_known)
    for row in np.flatnonzero(is_doubtful).tolist():
        if row == first and n_words[row] > max(1, n_values[row]):
            rows[row] = not grid.skips(f"{grid.quote(row)}, may be units")
        is_names = n_words[row] > 0 and not (is_numbered[row] or is_known[row])
        is_start = row > first and (is_names or _lists_years(grid, numeric, row))
        if is_start and grid.skips(f"{grid.quote(row)}, may begin a second table"):
            grid.notes.append(f"skipped everything from {grid.quote(row)}")
            rows[row:] = False
            break
    for mask, what in ((is_units | is_text, "row"), (is_repeated, "repeated header")):
        if mask.any():
            count = pluralize(int(mask.sum()), what) + " of text" * (what == "row")
            grid.notes.append(f"skipped {count}, from {grid.quote(int(mask.argmax()))}")
    return np.asarray(rows)


def _find_comments(grid: Grid) -> np.ndarray:
    """Return the mask of the comments. In a full row, a name or a rank may also begin with #."""
    column = grid.columns[0]
    is_comment = (column.is_numeric | (grid.n_cells < grid.width)) & (column.plain is None)
    return np.asarray(is_comment & column.where(_COMMENT.match) if is_comment.any() else is_comment)


def _find_repeated_headers(grid: Grid, has_words: np.ndarray) -> np.ndarray:
    """Return the mask of the rows that repeat the header; raise if one has another order."""
    is_repeated, names = np.zeros(grid.n_rows, bool), list(map(name_key, grid.header))

    def clean(cell: str) -> str:  # each of several joined files may have a byte-order mark
        return cell.lstrip("\ufeff").removeprefix("# ").strip('"')

    if all(map(cells.is_number, filter(None, names))):  # a row of data may equal such a header
        return is_repeated
    if grid.columns[0].plain is None:
        titles = set(filter(None, grid.header))
        has_words = has_words | grid.columns[0].where(lambda cell: clean(cell) in titles)
    for row in np.flatnonzero(has_words).tolist():
        found = [name_key(clean(cell)) for cell in grid.get_row(row)]
        shared = set(found).intersection(filter(None, names))
        is_repeated[row] = [*filter(None, found)] == [*filter(None, names)]
        is_moved = any(a in shared and a != b for a, b in zip(found, names, strict=True))
        is_other = is_moved and len(shared) > max(1, grid.width * 3 // 4) and not is_repeated[row]
        if is_other and grid.doubtful_rows != "skip":
            grid.fail("the header is repeated with the columns in another order", row)
    return is_repeated


def _unmark_notes(
    grid: Grid, is_numbered: np.ndarray, is_set_off: np.ndarray, is_incomplete: np.ndarray
) -> None:
    """Clear `is_numbered` for closing notes that have a number, such as "Source: survey,2024"."""
    rows = np.flatnonzero(is_numbered)
    texts = grid.columns[0].array
    if not rows.size or _NOTE.search(texts[rows[0]].as_py()):  # titles of data may have colons
        return
    for row in rows[:0:-1]:
        text, is_odd = texts[row].as_py(), is_incomplete[row] or grid.n_beside[row]
        is_apart = is_set_off[max(rows[0], row - 3) + 1 : row + 1].any()
        is_prose = is_apart and is_odd and text.count(" ") > 1
        is_note = is_prose or (_NOTE.search(text) and (is_apart or is_odd))
        if not is_note or names_statistic(text):
            return
        is_numbered[row] = False


def _lists_years(grid: Grid, numeric: Sequence[int], row: int) -> bool:
    """Return True if the numbers in a row are several years, unlike most of those above it."""
    columns = [grid.estimate(index).values for index in numeric]
    years = {column[row] for column in columns if not np.isnan(column[row])}
    if len(years) < 2 or not years <= set(range(1900, 2100)):
        return False
    above = np.array([column[max(0, row - 100) : row] for column in columns])
    return bool(((above < 1500) | (above > 2100) | (above % 1 > 0)).any())


def check_widths(grid: Grid, rows: np.ndarray, *, pads: bool = False) -> np.ndarray:
    """Raise for a row with too many cells, and return `rows` without the short ones to skip.

    A short row is doubtful if its last cell could belong to a later column, unless `pads` is set.
    """
    if not grid.layout:
        return rows
    width = grid.width
    for row, cell in grid.extra.items():  # it may be the decimals of the last number
        is_padded = grid.is_sheet or grid.n_cells[row] == len(grid.header)
        if rows[row] and (cell[0].isdigit() or cells.is_number(cell) or not is_padded):
            hint = _HINTS.get("" if grid.is_sheet else grid.separator, _HINTS[""])
            grid.fail(f"{short_repr(cell)} is beyond the {width} named columns; {hint}", row)
    if count := int(grid.n_beside[rows].sum()):
        grid.notes.append(f"ignored {pluralize(count, 'cell')} beside the table")
    is_short = rows & (grid.n_cells < width) & (not (grid.is_sheet or pads))
    for size in np.unique(grid.n_cells[is_short]):
        last, *absent = grid.columns[size - 1 : width]
        is_exact = grid.separator == " " or grid.layout["row_names"]
        if not is_exact and all(column.is_numeric != last.is_numeric for column in absent):
            is_typical = last.where(lambda cell: cells.is_number(cell) == last.is_numeric)  # noqa: B023
            is_short &= ~((grid.n_cells == size) & is_typical)
    if not is_short.any():
        return rows
    found = f"{grid.n_cells[is_short][0]} of {width} cells"
    if not grid.skips(f"{grid.locate(int(is_short.argmax()))} has {found}, so some may be shifted"):
        return rows
    grid.notes.append(f"skipped {pluralize(int(is_short.sum()), 'short row')}")
    return np.asarray(rows & ~is_short)


def find_summaries(
    grid: Grid, numbers: list[np.ndarray], labels: list[summaries.Labels], rows: np.ndarray | None
) -> list[int]:
    """Return the indices of the totals and statistics among `rows`, or among columns if None."""

    def locate(index: int) -> str:
        return "the columns" if rows is None else grid.locate(rows[index])

    found, doubts = summaries.find_summaries(numbers, labels, are_names=grid.caller == "FromTable")
    if grid.caller == "predict":  # a needless prediction does less harm than a missing one
        found, doubts = {index: word for index, word in found.items() if word}, {}
    for index, (word, is_likely) in doubts.items():
        is_doubt = is_likely or grid.doubtful_rows  # a lone "Max" or "SD" is rather a name
        if is_doubt and grid.skips(f"{short_repr(word)} in {locate(index)} may be a summary"):
            found[index] = word
    if found:
        words = list_names(list(dict.fromkeys(filter(None, found.values()))), 8)
        count = f"{pluralize(len(found), 'total')} or statistics"
        grid.notes.append(f"skipped {count}, from {locate(min(found))}{words and ': '}{words}")
    return sorted(found)


def mark_summaries(grid: Grid, is_data: np.ndarray) -> np.ndarray:
    """Return the mask of the rows of data that hold totals or other statistics."""
    places, numbers, labels = np.flatnonzero(is_data), [], []
    selection = slice(None) if is_data.all() else places
    for index, column in enumerate(grid.columns if places.size > 1 else ()):
        if column.is_numeric:  # it may hold a word such as "Total" too
            values, texts, codes, words = grid.estimate(index)
            numbers.append(values[selection])
            texts, codes = [text * (text in words) for text in texts], codes[selection]
        elif column.plain is None and column.is_readable:
            texts, codes = column.get_texts(selection)
        else:
            continue
        if any(texts := ["" if cells.is_missing_number(text) else text for text in texts]):
            labels.append(summaries.Labels(texts, codes, is_text=not column.is_numeric))
    is_summary = np.zeros_like(is_data)
    is_summary[places[find_summaries(grid, numbers, labels, places)]] = True
    return is_summary


def apply_skipped(grid: Grid, stored: Decisions) -> np.ndarray:
    """Return the mask of the rows that a `stored` run did not skip."""
    if not grid.layout:
        return np.ones(grid.n_rows, bool)
    return np.asarray((grid.n_filled > 0) & ~np.isin(grid.lines, stored["skipped"]))


def list_skipped(grid: Grid, rows: np.ndarray) -> list[int]:
    """Return the lines that are neither blank nor among `rows`, for a run to store."""
    lines = grid.lines[~rows & (grid.n_filled + grid.n_beside > 0)] if grid.layout else ()
    return list(map(int, lines))
