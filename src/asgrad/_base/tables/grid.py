"""The cells below a table's header, and the rules that all kinds of tables share."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, NoReturn

import numpy as np

from asgrad._base.system import check_memory
from asgrad._base.tables import cells
from asgrad._base.tables.column import Column, Numbers
from asgrad._base.tables.decisions import Decisions
from asgrad._base.tables.sheets import FORMULA
from asgrad._base.text_io import MAX_LINES
from asgrad.errors import AsgradError, short_repr

MAX_TABLE_COLUMNS = 20_000
MAX_TABLE_CELLS = 100_000_000
_MEMORY_PER_CELL = 64  # the text, the number, and its copies during preprocessing
_FLAGS = "--{0} {1} or --{0} {2} ({3}= in Python)"
_SPELLINGS = {"data": _FLAGS, "predict": _FLAGS, "FromTable": "{3}={1} or {3}={2}"}


@dataclass(eq=False)
class Grid:
    """A table as named columns. A choice becomes a note, a doubt an error, and nothing warns."""

    caller: str
    where: str
    decimal: str | None = None
    doubtful_rows: str | None = None
    has_header: bool | None = None  # None until it is detected
    encodings: Sequence[str] = ()  # those that a file may have, besides Unicode; by default any
    expects_header: bool = True  # False makes a doubtful first row data
    expects_row_names: bool = True  # False accepts only quoted ones
    header: list[str] = field(default_factory=list)
    columns: list[Column] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    stored_index: frozenset[str] = frozenset()  # the columns that the source declares as its index
    # The rest describes the rows of a CSV file or a sheet. Other sources have no layout.
    layout: Decisions = field(default_factory=dict)
    lines: np.ndarray = field(init=False)
    n_cells: np.ndarray = field(init=False)
    n_filled: np.ndarray = field(init=False)
    n_beside: np.ndarray = field(init=False)  # the filled cells to the right of the table
    extra: dict[int, str] = field(default_factory=dict)  # such a cell if it adjoins the table

    @property
    def n_rows(self) -> int:
        """The number of rows, including those that are no data."""
        return len(self.columns[0].array) if self.columns else 0

    @property
    def width(self) -> int:
        """The number of columns up to the last that has a name."""
        return max((n for n, name in enumerate(self.header, 1) if name), default=0)

    @property
    def separator(self) -> str:
        """The separator of a CSV file; a comma for other sources."""
        return str(self.layout.get("separator", ","))

    @property
    def is_sheet(self) -> bool:
        """Whether the source is a workbook."""
        return bool(self.layout.get("sheet"))

    def get_row(self, row: int) -> list[Any]:
        """Return the cells of a row."""
        return [column.array[row].as_py() for column in self.columns]

    def locate(self, row: int) -> str:
        """Return the position of a row for a message."""
        return f"line {self.lines[row]}" if self.layout else f"row {row}"

    def quote(self, row: int) -> str:
        """Return the position and the filled cells of a row of text for a message."""
        return f"{self.locate(row)}, {short_repr(', '.join(filter(None, self.get_row(row))))}"

    def fail(self, text: str, row: int | None = None) -> NoReturn:
        """Raise the error `text` on the table, or on one of its rows."""
        position = "" if row is None else f", {self.locate(row)}"
        raise AsgradError(f"{self.caller}: {self.where}{position}: {text}.")

    def check_size(self, n_rows: int, n_columns: int) -> None:
        """Raise if a table of this size exceeds a limit or the available memory."""
        for count, limit, what in (
            (n_rows, MAX_LINES, "rows"),
            (n_columns, MAX_TABLE_COLUMNS, "columns"),
            (n_rows * n_columns, MAX_TABLE_CELLS, "cells"),
        ):
            if count > limit:
                self.fail(f"it may have at most {limit:,} {what}, got {count:,}. Use a part of it")
        check_memory(self.caller, f"reading {self.where}", _MEMORY_PER_CELL * n_rows * n_columns)

    def check_cells(self, index: int, rows: np.ndarray) -> None:
        """Raise if some `rows` of a column have no usable values."""
        column, name = self.columns[index], short_repr(self.header[index])
        if not column.is_readable:
            kind = short_repr(str(column.array.type))
            self.fail(f"column {name} must hold numbers or text, got {kind}. Drop or convert it")
        is_mixed = self.is_sheet and column.plain is None
        if is_mixed and (found := column.where(FORMULA.__eq__)[rows]).any():
            remedy = "Open the workbook in a spreadsheet program, and save it"
            row = np.arange(self.n_rows)[rows][found][0]
            self.fail(f"the formula in {name} has no saved value. {remedy}", row)

    def skips(self, doubt: str) -> bool:
        """Return the user's decision on something that may not be data; raise without one."""
        if not self.doubtful_rows:
            if self.caller not in ("data", "FromTable"):
                self.fail(f"{doubt}; correct the file")
            self.fail(f"{doubt}; decide with {self._spell('doubtful_rows', 'keep', 'skip')}")
        return self.doubtful_rows == "skip"

    def _spell(self, option: str, *values: str) -> str:
        """Return how the user sets an option to either of two values."""
        text = _SPELLINGS[self.caller].format(option.replace("_", "-"), *values, option)
        return text.replace("Python", "ag.problems.load") if option == "doubtful_rows" else text

    def find_mark(self, index: int, trained: str = "") -> str:
        """Return a column's decimal mark, or "" if it is ambiguous.

        The option decides, then the column's numbers, then the mark that is known from training,
        then the other columns, and last the format. The numbers of a sheet overrule the option.
        """
        column = self.columns[index]
        is_usual = self.separator == "," and not {self.decimal, trained, *self._marks} & {",", "?"}
        if column.is_typed or (is_usual and column.plain is not None):
            return "."
        own = min(column.marks, default="")
        if mark := ((own or self.decimal) if self.is_sheet else (self.decimal or own)) or trained:
            return mark.strip("?")
        if not column.signed:
            return "."
        others = (c for c in self.columns if c.is_numeric)
        if len(shown := {mark for other in others for mark in other.marks}) == 1:
            return shown.pop()
        # With thousands separators, some number is likely to be below 1000 and to have no point.
        has_integers = column.where(lambda cell: "." not in cell and cell[-1:].isdigit()).any()
        return "." if self.separator == "," or not (self.separator == ";" or has_integers) else ""

    @cached_property
    def _marks(self) -> set[str]:
        """The decimal marks of the numeric columns that have more than plain numbers."""
        return {mark for c in self.columns if c.plain is None and c.is_numeric for mark in c.marks}

    def check_mark(self, index: int, mark: str, odd: Iterable[str]) -> None:
        """Raise if a column has no decimal `mark`, or its first or `odd` numbers contradict it."""
        column, prefix = self.columns[index], f"column {short_repr(self.header[index])}"
        if not mark:
            remedy = "write it without a separator, or with a fourth decimal"
            if self.caller in _SPELLINGS:
                remedy = f"give the decimal mark with {self._spell('decimal', 'point', 'comma')}"
            self.fail(f"{prefix}: {column.signed[0]!r} is ambiguous; {remedy}")
        if column.plain is not None and mark == ".":
            return
        shown = cells.find_decimal_marks(map(cells.remove_marks, odd)) | column.marks
        if len(shown) > 1:
            pair = " and ".join(map(repr, shown.values()))
            self.fail(f"{prefix}: all numbers must use the same decimal mark, got {pair}")
        if other := shown.get("," if mark == "." else "."):
            self.fail(f"{prefix}: the decimal mark must be {mark!r}, got {other!r}")

    def estimate(self, index: int) -> Numbers:
        """Return a column as numbers, even if its decimal mark is ambiguous."""
        return self.columns[index].parse(self.find_mark(index) or ".")
