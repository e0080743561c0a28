"""Splitting of CSV files and Excel sheets into rows of text cells."""

from __future__ import annotations

import csv
import os
import re
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path

from asgrad._utils.tables import header
from asgrad._utils.tables.excel import is_workbook, read_sheets
from asgrad._utils.text_io import read_text
from asgrad.errors import AsgradError, short_repr

_SAMPLE_ROWS = 1000
_SAMPLE_CELLS = 200_000
_RULE = re.compile(r"[\s:+]*---[-\s:+]*")  # below the header in Markdown and in database shells


class CsvFile:
    """A sheet of an Excel file, or text separated by commas, semicolons, tabs, pipes or spaces.

    Blank rows, lines above the header and rules between pipes are skipped.

    Parameters
    ----------
    caller : str
        The name that begins error messages.
    path : path
        The file.
    score : callable
        Rates the cells of a row as a header: 2 if it has all required columns, 1 if it has some,
        otherwise 0. Of an Excel file, the first sheet with the best header is read.

    Attributes
    ----------
    header : list of str
        The column names.
    n_skipped : int
        The number of rows above the table.
    """

    def __init__(self, caller: str, path: str | Path, score: header.Score):
        self.caller, self.path, self._sheet_note = caller, path, ""
        self.separator, self._top, self.header = ",", 0, list[str]()
        if is_workbook(expanded := Path(os.path.expanduser(path))):
            sheets = read_sheets(caller, expanded) or {"": ""}
            title = max(sheets, key=lambda t: score(header.find_header(sheets[t], score).cells))
            self._text = sheets[title]
            if len(sheets) > 1:
                self._sheet_note = f"of {len(sheets)} sheets, only {short_repr(title)} is read"
        else:
            self._text = read_text(caller, path)
        self._begin_at(header.find_header(self._text, score))

    @property
    def notes(self) -> list[str]:
        """Messages for the user on parts of the file that are not read as they stand."""
        row_names = "the header has one name too few, so the first column holds row names"
        return list(filter(None, (self._sheet_note, row_names if self._has_row_names else "")))

    def begin_at_first_row(self) -> None:
        """Take the first row of the table as the header, whatever names it has."""
        self._begin_at(header.find_first_row(self._text))

    def number_columns(self) -> None:
        """Read the header row as data, and name the columns by their positions from 0."""
        rows = [self.header, *self.sample()]
        width = max(i for row in rows for i, cell in enumerate(row, 1) if cell)
        self.header = [str(i) if i < width else "" for i in range(max(map(len, rows)))]
        self._top -= 1

    def sample(self) -> list[list[str]]:
        """Return the first rows below the header, padded to it. Repeated headers are left out."""
        rows = [[cell.strip() for cell in row] for row in self._read_sample()]
        width = max(map(len, [self.header, *rows]))
        return [row + [""] * (width - len(row)) for row in rows if row != self.header]

    def records(self) -> Iterator[tuple[str, list[str]]]:
        """Yield the location (file and line) and the cells of each row, padded to the header."""
        width = len(self.header)
        n_named = max(position for position, name in enumerate(self.header, 1) if name)
        # With spaces or row names, it is unknown which cell of a short row is missing.
        is_exact = self.separator == " " or self._has_row_names
        for line, row in self._split():
            location = f"{self.path}, line {line}"
            if "".join(row[n_named:]).strip() or (is_exact and len(row) < n_named):
                hint = (
                    "quote text that contains spaces, and mark missing values with NA"
                    if self.separator == " "
                    else "a decimal comma needs quotes around its number, or semicolons between "
                    "columns"
                    if self.separator == ","
                    else "quote text that contains the separator, and keep empty cells"
                )
                raise AsgradError(
                    f"{self.caller}: {location}: there must be {n_named} columns, got {len(row)}; "
                    f"{hint}."
                )
            yield location, row[:width] + [""] * (width - len(row))

    def count_lines(self) -> int:
        """Return the number of line ends, which bounds the number of rows below the header."""
        return max(self._text.count("\n"), self._text.count("\r"))

    def _begin_at(self, start: header.Start) -> None:
        """Take the row `start` as the header."""
        self.separator, self._top, self.header = start
        self.n_skipped, self._has_row_names = start.number - 1, False
        if not any(self.header):
            reason = "has no header row" if self._text.strip() else "is empty"
            raise AsgradError(f"{self.caller}: {self.path} {reason}.")
        if self.separator == " ":
            self.header = self._split_header_at_spaces()
        # A program that quotes its row names would also quote a number with a decimal comma.
        lines = self._text[:1_000_000].splitlines()[self._top : self._top + 1]
        may_split = self.separator == "," and not "".join(lines).startswith('"')
        if header.has_row_names(self.header, self._read_sample(), may_split=may_split):
            self.header, self._has_row_names = ["", *self.header], True

    def _split_header_at_spaces(self) -> list[str]:
        """Return the header, with its empty cells if single spaces separate the columns."""
        reader, rows = header.read_csv_rows(self._text, " ", trim=False), []
        with suppress(csv.Error):  # `records` reports it
            rows = [row for row in islice(reader, self._top - 1, self._top + 50) if any(row)]
        if len(set(map(len, rows))) == 1 and all(map(any, zip(*rows, strict=True))):
            return list(rows[0])
        return self.header if self.header[-1] else self.header[:-1]

    def _read_sample(self) -> list[list[str]]:
        """Return the first rows below the header as they are."""
        rows, count = [], min(_SAMPLE_ROWS, 5 + _SAMPLE_CELLS // len(self.header))
        with suppress(AsgradError):  # `records` reports it
            for _, row in islice(self._split(), count):
                rows.append(row)
        return rows

    def _split(self) -> Iterator[tuple[int, list[str]]]:
        """Yield the line number and the cells of each row below the header that is not blank."""
        lines = header.read_csv_rows(self._text, self.separator, strict=True)
        rows = self._split_at_spaces(lines) if self.separator == " " else lines
        try:
            for row in islice(rows, self._top, None):
                text = "".join(row)
                if text.strip() and not (self.separator == "|" and _RULE.fullmatch(text)):
                    yield lines.line_num, row
        except csv.Error as error:
            raise AsgradError(
                f"{self.caller}: {self.path}, line {lines.line_num}: {error}."
            ) from error

    def _split_at_spaces(self, rows: Iterator[list[str]]) -> Iterator[list[str]]:
        """Yield `rows`, in which a run of spaces either aligns columns or encloses empty cells."""
        width = len(self.header)
        for row, exact in zip(
            rows, header.read_csv_rows(self._text, " ", trim=False), strict=False
        ):
            cells = row[:-1] if row and not row[-1] else row
            yield exact if len(cells) < width == len(exact) else cells
