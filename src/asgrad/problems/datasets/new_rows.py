"""Reading of the rows to predict, with the columns and the notation of the training table."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from asgrad._utils.tables import rows
from asgrad._utils.tables.grid import Grid
from asgrad._utils.tables.names import column_index, list_names, name_key
from asgrad._utils.tables.reader import has_names, read_grid
from asgrad._utils.text_io import list_encodings
from asgrad.errors import AsgradError, pluralize, short_repr
from asgrad.problems.datasets.column_parser import ColumnParser
from asgrad.problems.datasets.decimal_marks import recall_marks
from asgrad.problems.datasets.new_row_checks import describe_unit
from asgrad.problems.datasets.table import DataFrame
from asgrad.problems.datasets.table_options import TableOptions
from asgrad.problems.datasets.table_reader import borrow_names, name_columns, name_source

if TYPE_CHECKING:
    from asgrad.problems.datasets.encoding import Encoding


class NewRows:
    """The rows of data of a table that has the columns of `fitted`, but needs no label.

    Attributes
    ----------
    indices : dict of str to int
        The position of each column of training that the model uses, and of any label.
    lines : numpy.ndarray or None
        The line of each row in a CSV file or a sheet.
    """

    def __init__(
        self, fitted: Encoding, source: Path | DataFrame, decimal: str | None, encoding: str | None
    ):
        self._fitted, self.where, trained = fitted, name_source(source), fitted.options
        given = TableOptions.parse(decimal=decimal, encoding=encoding, missing=trained["missing"])
        self._numeric = [name for name, *_ in fitted.numeric]
        names = [*self._numeric, *(name for name, *_ in fitted.categorical)]
        known = [*names, *(text for _, texts, _ in fitted.categorical for text in texts)]
        self._grid = grid = read_grid(
            Grid("predict", self.where, given.decimal), source, has_names(names), {},
            header=trained["header"], expected={"row_names": trained["row_names"]},
            encodings=[given.encoding] if given.encoding else list_encodings(known, trained["encoding"]),
        )  # fmt: skip
        header = name_columns(grid.header)
        if not grid.has_header:
            header = borrow_names(grid, fitted.header, fitted.label)
            self._check_first_row([name for name in fitted.header if name != fitted.label])
        self.indices = self._find_columns(header, names)
        self._rows = self._find_rows()
        self.n_rows = int(self._rows.sum())
        self.lines = grid.lines[self._rows] if grid.layout else None
        grid.header = header
        self._parser = ColumnParser(grid, self._rows, given.missing, {})
        if not given.decimal:
            option = trained["decimal"] if grid.separator == fitted.separator else None
            profiles = {
                header[self.indices[n]]: p for n, p in fitted.get_profiles() if n in self.indices
            }
            self._parser.marks = recall_marks(grid, profiles, fitted.separator, option)

    @property
    def notes(self) -> list[str]:
        """The choices made so far."""
        return [*self._grid.notes, *self._parser.notes]

    def read(self, name: str) -> np.ndarray:
        """Return a column of the training table as numbers or text."""
        index, fitted = self.indices[name], self._fitted
        if name in fitted.placeholders:
            return self._parser.parse_text(index, kept=fitted.placeholders[name])
        trained = fitted.decisions.get(name, {})
        if name not in (*self._numeric, fitted.label):  # integer codes
            return self._parser.parse(index, is_label=True)
        values = self._parser.parse(index, trained=trained)
        if text := describe_unit(name, trained, self._parser.profiles[self._grid.header[index]]):
            self._grid.fail(text)
        return values

    def copy(self, names: Sequence[str]) -> list[tuple[str, list[str]]]:
        """Return the title and the cells of each of the columns `names`, as text."""
        grid = self._grid
        indices = dict.fromkeys(column_index(self.where, name, grid.header) for name in names)
        cells = ((i, grid.columns[i].array.filter(self._rows).to_pylist()) for i in indices)
        return [(grid.header[i], ["" if c is None else str(c) for c in own]) for i, own in cells]

    def _check_first_row(self, unlabeled: list[str]) -> None:
        """Raise if a file begins with the numbers that pandas writes as a header."""
        first = self._grid.get_row(0)
        names = first[1:] if first[1:] and not first[0] else first  # pandas' index has no name
        if len(names) > 1 and names in (unlabeled, [*map(str, range(len(names)))]):
            self._grid.fail(
                f"{self._grid.quote(0)}, may be a header, which the training table lacked; remove "
                "it, or move it to the end if it is data"
            )

    def _find_columns(self, header: list[str], names: list[str]) -> dict[str, int]:
        """Return the index in `header` of the columns `names`, and of the label if it is there."""
        keys = list(map(name_key, header))
        by_key, exact = {key: i for i, key in enumerate(keys)}, {n: i for i, n in enumerate(header)}
        if absent := [name for name in names if name_key(name) not in by_key]:
            raise AsgradError(
                f"predict: {self.where} must have every column that the model uses, but lacks "
                f"{list_names(absent, 8)}. Its columns are {list_names(header)}."
            )
        for name in names:  # the reader calls a second column "x" by the name "x.1"
            is_repeated = f"{name}.1" in exact and f"{name}.1" not in self._fitted.header
            if is_repeated or (name not in exact and keys.count(name_key(name)) > 1):
                self._grid.fail(f"there are several columns named {short_repr(name)}; keep one")
        wanted = (name for name in (*names, self._fitted.label) if name_key(name) in by_key)
        return {name: exact.get(name, by_key[name_key(name)]) for name in wanted}

    def _find_rows(self) -> np.ndarray:
        """Return the mask of the rows of data. A total is data too."""
        grid = self._grid
        numeric = [self.indices[name] for name in self._numeric]
        texts = [self.indices[name] for name, *_ in self._fitted.categorical]
        is_data = rows.check_widths(grid, rows.find_rows(grid, numeric, texts, keeps_names=True))
        if not is_data.any():
            raise AsgradError(f"predict: {self.where} has no rows.")
        if grid.layout and (is_empty := grid.n_filled[: np.flatnonzero(is_data)[-1]] == 0).any():
            count = pluralize(int(is_empty.sum()), "empty row")
            grid.notes.append(f"no prediction for {count}, from {grid.locate(is_empty.argmax())}")
        return is_data
