"""The cells below a table's header, and the rules that all kinds of tables share."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, NoReturn

import numpy as np

from asgrad._utils.system import check_memory
from asgrad._utils.tables import cells, summaries
from asgrad._utils.tables.column import Column, Numbers
from asgrad._utils.tables.decisions import Decisions
from asgrad._utils.tables.names import list_names
from asgrad._utils.tables.sheets import FORMULA
from asgrad._utils.text_io import MAX_LINES
from asgrad.errors import AsgradError, pluralize, short_repr

MAX_TABLE_COLUMNS = 20_000
MAX_TABLE_CELLS = 100_000_000
_MEMORY_PER_CELL = 64  # the text, the number, and its copies during preprocessing
_FLAGS = "--{0} {1} or --{0} {2} ({3}= in Python)"
_SPELLINGS = {"data": _FLAGS, "predict": _FLAGS, "FromTable": "{3}={1} or {3}={2}"}


@dataclass(eq=False)
class Grid:
    """A table as named columns. It never warns: a choice becomes a note, and a doubt an error.

    Attributes
    ----------
    caller, where : str
        The reader and the source, for messages.
    decimal, doubtful_rows : str or None
        The user's options.
    header : list of str
        The name of each of the `columns`, which may be empty.
    layout : dict
        For a CSV file or a sheet, where the table is and how it is written, as a run stores it.
    lines, n_cells, n_filled, n_beside : numpy.ndarray
        For such a file, each row's line, its number of cells, and how many of them are filled
        within the table and to its right.
    extra : dict of int to str
        By row, the cell that directly follows the last named column, if it is filled.
    stored_index : frozenset of str
        The columns that the source declares as its index.
    """

    caller: str
    where: str
    decimal: str | None = None
    doubtful_rows: str | None = None
    header: list[str] = field(default_factory=list)
    columns: list[Column] = field(default_factory=list)
    has_header: bool = True
    notes: list[str] = field(default_factory=list)
    layout: Decisions = field(default_factory=dict)
    lines: np.ndarray = field(init=False)
    n_cells: np.ndarray = field(init=False)
    n_filled: np.ndarray = field(init=False)
    n_beside: np.ndarray = field(init=False)
    extra: dict[int, str] = field(default_factory=dict)
    stored_index: frozenset[str] = frozenset()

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
                raise AsgradError(
                    f"{self.caller}: {self.where} may have at most {limit:,} {what}, got "
                    f"{count:,}. Use a part of it."
                )
        check_memory(self.caller, f"reading {self.where}", _MEMORY_PER_CELL * n_rows * n_columns)

    def check_cells(self, index: int, rows: np.ndarray) -> None:
        """Raise if some `rows` of a column have no usable values."""
        column, name = self.columns[index], short_repr(self.header[index])
        if not column.is_readable:
            kind = short_repr(str(column.array.type))
            self.fail(f"column {name} must hold numbers or text, got {kind}. Drop or convert it")
        is_mixed = self.is_sheet and column.plain is None
        if is_mixed and (found := column.where(FORMULA.__eq__) & rows).any():
            self.fail(
                f"the formula in column {name} has no saved value. Open the workbook in a "
                "spreadsheet program, and save it",
                int(found.argmax()),
            )

    def skips(self, doubt: str) -> bool:
        """Return the user's decision on something that may not be data; raise without one."""
        if not self.doubtful_rows:
            if self.caller not in ("data", "FromTable"):
                self.fail(f"{doubt}; correct the file")
            self.fail(f"{doubt}; decide with {self._spell('doubtful_rows', 'keep', 'skip')}")
        return self.doubtful_rows == "skip"

    def _spell(self, option: str, *values: str) -> str:
        """Return how the user sets an option to either of two values."""
        return _SPELLINGS[self.caller].format(option.replace("_", "-"), *values, option)

    def find_mark(self, index: int, trained: str = "") -> str:
        """Return a column's decimal mark, or "" if it is ambiguous.

        The option decides, then the column's numbers, then the mark that is known from training,
        then the other columns, and last the format. The numbers of a sheet overrule the option.
        """
        column = self.columns[index]
        is_usual = self.separator == "," and {self.decimal, trained, *self._marks}.isdisjoint(",?")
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

    def fail_on_mark(self, index: int) -> NoReturn:
        """Raise the error for a column whose decimal mark is ambiguous."""
        cell, remedy = self.columns[index].signed[0], "write it with another number of decimals"
        if self.caller in _SPELLINGS:
            remedy = f"give the decimal mark with {self._spell('decimal', 'point', 'comma')}"
        self.fail(f"column {short_repr(self.header[index])}: {cell!r} is ambiguous; {remedy}")

    def check_marks(self, index: int, mark: str, odd: Iterable[str]) -> None:
        """Raise if a column's first numbers, or its `odd` ones, contradict `mark`."""
        shown = cells.find_decimal_marks(map(cells.remove_marks, odd)) | self.columns[index].marks
        if other := shown.get("," if mark == "." else "."):
            rule = f"the decimal mark must be {mark!r}, got {other!r}"
            if mark in shown and not self.decimal:
                rule = (
                    f"all numbers must use the same decimal mark, got {shown[mark]!r} and {other!r}"
                )
            self.fail(f"column {short_repr(self.header[index])}: {rule}")

    def estimate(self, index: int) -> Numbers:
        """Return a column as numbers, even if its decimal mark is ambiguous."""
        return self.columns[index].parse(self.find_mark(index) or ".")

    def find_summaries(
        self,
        numbers: Sequence[np.ndarray],
        labels: Sequence[summaries.Labels],
        locate: Callable[[int], str],
        *,
        are_names: bool = False,
    ) -> list[int]:
        """Return the indices of the totals and statistics; see `summaries.find_summaries`."""
        proven, doubts = summaries.find_summaries(numbers, labels, are_names=are_names)
        found = dict(proven)
        for index, (word, is_likely) in doubts.items():
            # An unlikely "Max" or "SD" is a name.
            is_doubt = is_likely or self.doubtful_rows or summaries.names_aggregate(word)
            if is_doubt and self.skips(f"{short_repr(word)} in {locate(index)} may be a summary"):
                found[index] = word
        if found:
            words = list_names(list(dict.fromkeys(filter(None, found.values()))), 8)
            count = pluralize(len(found), "total")
            self.notes.append(
                f"skipped {count} or statistics, from {locate(min(found))}{words and ': '}{words}"
            )
        return sorted(found)
