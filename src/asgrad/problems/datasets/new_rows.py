"""Reading of the rows to predict, with the columns and the notation of the training table."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np

from asgrad._base.tables import rows
from asgrad._base.tables.cells import unit_key
from asgrad._base.tables.decisions import Decisions
from asgrad._base.tables.grid import Grid
from asgrad._base.tables.names import column_index, list_names, name_key
from asgrad._base.tables.reader import has_names, read_grid
from asgrad._base.text_io import list_encodings
from asgrad.errors import AsgradError, pluralize, short_repr
from asgrad.problems.datasets.column_parser import ColumnParser
from asgrad.problems.datasets.decimal_marks import recall_marks
from asgrad.problems.datasets.table import DataFrame
from asgrad.problems.datasets.table_options import TableOptions
from asgrad.problems.datasets.table_reader import name_columns, name_source


class NewRows:
    """The rows of data of a table that has the columns of the `Encoding` `fitted`."""

    def __init__(
        self, fitted: Any, source: Path | DataFrame, decimal: str | None, encoding: str | None
    ):
        self._fitted, self.where, trained = fitted, name_source(source), fitted.options
        given = TableOptions.parse(decimal=decimal, encoding=encoding, missing=trained["missing"])
        self._numeric = [name for name, *_ in fitted.numeric]
        names = [*self._numeric, *(name for name, *_ in fitted.categorical)]
        known = [*names, *(text for _, texts, _ in fitted.categorical for text in texts)]
        self._grid = grid = Grid("predict", self.where, given.decimal, None, trained["header"])
        grid.encodings = list_encodings(known, given.encoding or trained["encoding"])
        grid.expects_row_names = trained["row_names"]
        header = name_columns(
            read_grid(grid, source, has_names(names), {}), fitted.header, fitted.label
        )
        if not grid.has_header:
            self._check_first_row([name for name in fitted.header if name != fitted.label])
        self.indices = self._find_columns(header, names)
        numeric, texts = np.split([self.indices[name] for name in names], [len(self._numeric)])
        is_known = np.zeros(grid.n_rows, bool)  # a row without numbers may have a category
        for index, (_, own, _) in zip(
            texts, fitted.categorical if grid.layout else (), strict=False
        ):
            is_known |= grid.columns[index].where(own.__contains__)
        is_data = rows.find_rows(grid, [*numeric], [*texts], known=is_known)
        is_data &= ~rows.mark_summaries(grid, is_data) if grid.layout else True
        self._rows = rows.check_widths(grid, is_data)
        if not self._rows.any():
            raise AsgradError(f"predict: {self.where} has no rows.")
        self.lines = grid.lines[self._rows] if grid.layout else None
        if grid.layout and (is_empty := grid.n_filled[: np.flatnonzero(self._rows)[-1]] == 0).any():
            count = pluralize(int(is_empty.sum()), "empty row")
            grid.notes.append(f"no prediction for {count}, from {grid.locate(is_empty.argmax())}")
        grid.header, self._parser = header, ColumnParser(grid, self._rows, given.missing, {})
        if not given.decimal:
            option = trained["decimal"] if grid.separator == fitted.separator else None
            self._parser.marks = recall_marks(grid, self._get_profiles(), fitted.separator, option)

    @property
    def notes(self) -> list[str]:
        """The choices made so far."""
        return [*self._grid.notes, *self._parser.notes]

    def check_positions(self) -> None:
        """Raise if the results, without their lines, could be matched to the wrong rows.

        That happens below a skipped row. A blank line is no row, except in a single column.
        """
        grid = self._grid
        if not grid.layout:
            return
        is_blank = (grid.n_filled == 0) & (grid.n_cells < 2) & (grid.width > 1)
        is_gap = ~(self._rows | is_blank)[: np.flatnonzero(self._rows)[-1]]
        if is_gap.any():
            row = int(is_gap.argmax())
            grid.fail(
                f"this row {'is no data' if grid.n_filled[row] else 'is empty'}, so the results "
                "below it would be shifted. Remove it, pass a data frame, or use the command "
                "asgrad predict, which writes the line of each prediction",
                row,
            )

    def read(self, name: str) -> np.ndarray:
        """Return a column of the training table as numbers or text."""
        index, fitted = self.indices[name], self._fitted
        if name in fitted.placeholders:
            return self._parser.parse_text(index, kept=fitted.placeholders[name])
        trained = fitted.decisions.get(name, {})
        if name not in (*self._numeric, fitted.label):  # integer codes
            return self._parser.parse(index, "label")
        values = self._parser.parse(index, trained=trained)
        profile, old = self._parser.profiles[self._grid.header[index]], trained.get("unit", "")
        if (unit := profile.get("unit")) and "range" in trained and unit_key(unit) != unit_key(old):
            (low, high), (least, most) = trained["range"], profile["range"]
            # Plain numbers may be in any unit, but percentages can fall short of them.
            if old or (unit == "%" and most < low <= 100 * most and high > 1):
                self._grid.fail(
                    f"{short_repr(name)} was {low:g} to {high:g} in training, with the unit "
                    f"{short_repr(old) if old else 'omitted'}, but is read as {least:g} to {most:g}"
                    f" from cells with {short_repr(unit)}; convert them"
                )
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

    def _get_profiles(self) -> dict[str, Decisions]:
        """Return the profile of each numeric column, which is estimated if none was stored."""
        fitted, profiles = self._fitted, {}
        typical = {name: [mean - scale, mean + scale] for name, _, mean, scale in fitted.numeric}
        for name in fitted.decisions.keys() & self.indices.keys():
            own, limits = fitted.decisions[name], typical.get(name, [-np.inf, np.inf])
            mark = own.get("decimal") or fitted.options["decimal"] or ""
            estimate = {
                "mark": mark,
                "signs": "",
                "range": limits,
                "is_estimated": "range" not in own,
            }
            profiles[self._grid.header[self.indices[name]]] = estimate | own
        return profiles
