"""Separation of a table's rows of data from the units, headings and notes around them."""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from itertools import chain, takewhile
from typing import NamedTuple

from asgrad._utils.tables._doubts import Doubts
from asgrad._utils.tables.cells import is_missing_number, is_number
from asgrad._utils.tables.csv_file import CsvFile
from asgrad._utils.tables.summaries import names_statistic
from asgrad.errors import pluralize, short_repr

_RECENT_ROWS = 1000
_PLAIN_NUMBER = re.compile(r"-?\d+([.,]\d+)?")
_YEAR = re.compile(r"(19|20)\d\d")
_ANY_YEAR = re.compile(r"(1[5-9]|20)\d\d")
_NOTE = re.compile(r"^([*†‡`]|# )|:( |$)")


class _Row(NamedTuple):
    """A row that is held back until the next row of data shows where it stands."""

    line: int
    cells: list[str]
    is_set_off: bool
    """Whether a blank row separates it from the data above."""


class Body:
    """The rows of data of a `CsvFile`; iterating yields the line number and the cells of each.

    A row is data if it has a number in a numeric column, or a value that occurs in other rows. The
    remaining rows are text: units above the data, headings within it, and notes below it.

    Parameters
    ----------
    file : CsvFile
        The file, positioned at its header.
    is_value : callable
        Returns True for a cell that belongs in a numeric column.
    numeric : sequence of int, optional
        The numeric columns. By default they are those whose first cells are mostly values.
    skipped : collection of int, optional
        The lines that a stored run skipped. If given, nothing is detected.
    doubtful_rows : {"keep", "skip"}, optional
        The user's decision on rows that may be units or a second table.
    needs_prose : bool
        Whether one or two words directly below data are data rather than a note or a heading.

    Attributes
    ----------
    skipped : list of int
        The lines that are not data.
    units : list of (int, list of str)
        The line numbers and cells of the rows of text between the header and the data.
    notes, guesses : list of str
        Messages for the user on what was left out for certain, and by a guess.
    """

    def __init__(
        self,
        file: CsvFile,
        is_value: Callable[[str], bool],
        numeric: Sequence[int] | None = None,
        skipped: Collection[int] | None = None,
        *,
        doubtful_rows: str | None = None,
        needs_prose: bool = False,
    ):
        self._file = file
        self._is_value = is_value
        self._stored = skipped
        self._doubts = Doubts(file.caller, doubtful_rows)
        self._needs_prose = needs_prose
        sample = [row[: file.n_named] for row in file.sample()]
        self._numeric = self._find_numeric(sample) if numeric is None else numeric
        self._first_rows = [row for row in sample if self._has_values(row)]
        self._recent: deque[list[str]] = deque(maxlen=_RECENT_ROWS)
        self._beside: list[str] = []
        self.skipped = list(skipped or ())
        self.units: list[tuple[int, list[str]]] = []
        self.notes: list[str] = []
        self.guesses: list[str] = []

    def __iter__(self) -> Iterator[tuple[int, list[str]]]:
        """Yield the rows of data, padded to the header."""
        file = self._file
        stored = set(self._stored or ())
        kept = ((line, row) for line, row, _ in file.rows() if line not in stored)
        for line, row in self._detect() if self._stored is None else kept:
            yield line, file.fit(line, self._cut(line, row))
        self.guesses += self._doubts.guesses
        if self._beside:
            count = pluralize(len(self._beside), "cell")
            self.guesses.append(f"ignored {count} beside the table, the first {self._beside[0]}")

    def _detect(self) -> Iterator[tuple[int, list[str]]]:
        """Yield the rows of data, and record the others."""
        header = self._file.header
        # A row of data may equal a header that consists of numbers.
        repeated = [] if all(map(is_number, filter(None, header))) else [_trim(header)]
        held: list[_Row] = []
        headings: list[_Row] = []
        n_repeats = 0
        had_gap = False
        rows = self._file.rows()
        for line, cells, has_gap in rows:
            # Some files have a blank line after every row.
            is_set_off = (has_gap and not had_gap) or bool(held and held[-1].is_set_off)
            had_gap = has_gap
            if not any(cells[: self._file.n_named]):
                self._cut(line, cells)
                self.skipped.append(line)
            elif repeated and cells[0] == header[0] and _trim(cells) in repeated:
                n_repeats += 1
                self.skipped.append(line)
            elif self.units and any(cells == units for _, units in self.units):
                self.skipped.append(line)
            elif not self._is_data(cells, is_set_off):
                held.append(_Row(line, cells, is_set_off))
            elif (held or is_set_off) and self._skips_rest([*held, _Row(line, cells, is_set_off)]):
                self.skipped += [*(row.line for row in held), line, *(row[0] for row in rows)]
                held = []
            else:
                if held:
                    yield from self._release(held, headings)
                    held = []
                if not self._recent and self._skips_first(line, cells):
                    self.skipped.append(line)
                    continue
                self._recent.append(cells)
                yield line, cells
        # The caller reports what is wrong with such rows.
        records = list(takewhile(self._may_be_record, held)) if self._recent else held
        yield from ((row.line, row.cells) for row in records)
        held = held[len(records) :]
        if n_repeats:
            self.notes.append(f"skipped {pluralize(n_repeats, 'repeated header')}")
        self._skip([_Row(line, cells, False) for line, cells in self.units], "below the header")
        self._skip(headings, "within the table")
        self._skip(held, "below the table")

    def _is_data(self, cells: list[str], is_set_off: bool) -> bool:
        """Return True if a row has numbers and is no note, or shares a value with other rows."""
        numeric = self._numeric
        is_complete = bool(numeric) and len(cells) > numeric[-1] and bool(cells[numeric[-1]])
        if is_complete and not is_set_off and _PLAIN_NUMBER.fullmatch(cells[numeric[0]]):
            return True
        if self._has_values(cells):
            fits = is_complete and not any(cells[self._file.n_named :])
            is_prose = is_set_off and not fits and cells[0].count(" ") > 1
            above = self._recent[-1][0] if self._recent else ""  # titles of data may have colons
            is_marked = _NOTE.search(cells[0]) and not _NOTE.search(above)
            is_note = (is_prose or is_marked) and not names_statistic(cells[0])
            return not is_note or (is_complete and not is_set_off) or self._recurs(cells)
        if self._get_words(cells):
            is_full = all(cells[: self._file.n_named]) and len(cells) >= self._file.n_named
            return (is_full or not is_set_off) and self._recurs(cells)
        n_texts = sum(not is_missing_number(cell) for cell in cells)
        is_record = n_texts > 2 and not (is_set_off or _NOTE.search(cells[0]))
        is_placeholder = not (self._recent or n_texts)  # for units
        has_marks = any(self._get_numeric(cells)) and not is_placeholder  # such as NA
        return is_record or has_marks or self._recurs(cells)

    def _release(self, held: list[_Row], headings: list[_Row]) -> Iterator[tuple[int, list[str]]]:
        """Yield those of the rows above a row of data that are neither units nor headings."""
        for row in held:
            words = [] if self._has_values(row.cells) else self._get_words(row.cells)
            is_single = sum(map(bool, row.cells)) == 1 and not self._may_be_record(row)
            is_heading = is_single and (row.is_set_off or self._file.n_named > 2)
            if not self._recent and (words or all(map(is_missing_number, row.cells))):
                self.units.append((row.line, row.cells))
            elif is_heading or self._repeats_names(row.cells):
                headings.append(row)
            else:
                yield row.line, row.cells

    def _skips_rest(self, rows: list[_Row]) -> bool:
        """Return True if one of `rows` is taken for the header of a second table."""
        for line, cells, is_set_off in rows if self._recent else ():
            if sum(map(bool, cells)) == 1 or self._repeats_names(cells):
                continue
            n_words = 0 if self._has_values(cells) else len(set(self._get_words(cells)))
            above = (c for r in self._recent for c in self._get_numeric(r) if self._is_value(c))
            has_years = self._lists_years(cells) > self._lists_years(self._recent[-1])
            has_years = has_years and not all(map(_ANY_YEAR.fullmatch, above))
            is_likely = is_set_off and (n_words > 1 or has_years)
            is_possible = (n_words > 1 or (n_words and is_set_off)) and not self._recurs(cells)
            subject = f"everything from line {line}, {_quote(cells)}"
            if is_likely or is_possible:
                return self._doubts.skips(subject, "a second table", is_likely=is_likely)
        return False

    def _repeats_names(self, cells: list[str]) -> bool:
        """Return True if a row has the header's names in the numeric columns."""
        words = [word.casefold() for word in self._get_words(cells)]
        return bool(words) and words == [n.casefold() for n in self._get_numeric(self._file.header)]

    def _lists_years(self, cells: list[str]) -> bool:
        """Return True if a row's numeric columns hold several years and nothing else."""
        numbers = set(filter(None, self._get_numeric(cells)))
        return len(numbers) > 1 and all(map(_YEAR.fullmatch, numbers))

    def _may_be_record(self, row: _Row) -> bool:
        """Return True for a row of text that may be a worker without a time, not a note."""
        text = next(filter(None, row.cells))
        is_prose = _NOTE.search(text) or text.count(" ") > 1
        is_note = row.is_set_off or is_prose or names_statistic(row.cells[0])
        return self._needs_prose and not is_note

    def _skips_first(self, line: int, cells: list[str]) -> bool:
        """Return True if the first row with numbers is taken for units."""
        n_words = len(set(self._get_words(cells)))
        n_values = sum(map(self._is_value, self._get_numeric(cells)))
        if n_words <= max(1, n_values) or self._recurs(cells):
            return False
        return self._doubts.skips(f"line {line}, {_quote(cells)}", "units", is_likely=False)

    def _skip(self, rows: list[_Row], where: str) -> None:
        """Record that `rows` are text, not data."""
        if rows:
            self.skipped += [row.line for row in rows]
            self.guesses.append(
                f"skipped {pluralize(len(rows), 'row')} of text {where}, from line {rows[0].line}: "
                f"{_quote(rows[0].cells)}"
            )

    def _cut(self, line: int, cells: list[str]) -> list[str]:
        """Return a row without remarks to the right of the table, if its other cells are in place.

        A cell that directly follows the last column may instead be part of a decimal comma.
        """
        file = self._file
        if len(cells) <= file.n_named or not any(extra := cells[file.n_named :]):
            return cells
        is_padded = file.is_workbook or len(cells) == len(file.header)
        if extra[0] and (not is_padded or self._is_value(extra[0])):
            return cells
        self._beside += [
            f"{short_repr(cell)} in {file.name_cell(line, column)}"
            for column, cell in enumerate(extra, file.n_named)
            if cell
        ]
        return cells[: file.n_named]

    def _find_numeric(self, sample: list[list[str]]) -> list[int]:
        """Return the columns of which at least half of the first cells are values."""
        rows = [row for row in sample if sum(map(bool, row)) > 1]
        columns = (
            [cell for cell in column if not is_missing_number(cell)][:20]
            for column in zip(*rows, strict=True)
        )
        return [
            index
            for index, cells in enumerate(columns)
            if cells and 2 * sum(map(self._is_value, cells)) >= len(cells)
        ]

    def _get_numeric(self, cells: list[str]) -> list[str]:
        """Return a row's cells in the numeric columns."""
        return [cells[index] for index in self._numeric if index < len(cells)]

    def _get_words(self, cells: list[str]) -> list[str]:
        """Return the text in a row's numeric columns."""
        numeric = self._get_numeric(cells)
        return [cell for cell in numeric if not (is_missing_number(cell) or self._is_value(cell))]

    def _has_values(self, cells: list[str]) -> bool:
        """Return True if a row has a number or, in a table of text, fills most columns."""
        if not self._numeric:
            return 2 * sum(map(bool, cells)) > self._file.n_named
        return any(map(self._is_value, self._get_numeric(cells)))

    def _recurs(self, cells: list[str]) -> bool:
        """Return True if some text of a row occurs in the same column of another row of data."""
        texts = [
            (index, cell)
            for index, cell in enumerate(cells)
            if not is_missing_number(cell) and not (index in self._numeric and self._is_value(cell))
        ]
        width = self._file.n_named
        own = _trim(cells[:width])
        return any(
            other[index : index + 1] == [cell] and _trim(other[:width]) != own
            for other in chain(reversed(self._recent), self._first_rows)
            for index, cell in texts
        )


def _trim(cells: list[str]) -> list[str]:
    """Return a row without its trailing empty cells."""
    return cells[: max((n for n, cell in enumerate(cells, 1) if cell), default=0)]


def _quote(cells: list[str]) -> str:
    """Return the filled cells of a row for a message."""
    return short_repr(", ".join(filter(None, cells)))
