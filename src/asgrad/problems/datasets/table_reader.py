"""Choice of the rows and columns of a training or test table, as a run stores it."""

from __future__ import annotations

import os
from collections import Counter
from itertools import count
from pathlib import Path

import numpy as np

from asgrad._utils.tables import cells, rows
from asgrad._utils.tables.decisions import (
    Decisions,
    compute_checksum,
    get_applied_readings,
    read_blocks,
)
from asgrad._utils.tables.grid import Grid
from asgrad._utils.tables.names import MAX_LISTED, column_index, is_position, list_names, name_key
from asgrad._utils.tables.reader import has_names, read_grid
from asgrad._utils.tables.summaries import Labels
from asgrad._utils.text_io import list_encodings
from asgrad.errors import AsgradError, pluralize, sanitize_name, short_repr
from asgrad.problems.datasets import column_roles
from asgrad.problems.datasets.column_parser import ColumnParser
from asgrad.problems.datasets.column_roles import CATEGORICAL, DATES, NUMERIC, is_missing
from asgrad.problems.datasets.decimal_marks import recall_marks
from asgrad.problems.datasets.far_values import find_codes
from asgrad.problems.datasets.stored_preparation import get_stored_preparation
from asgrad.problems.datasets.table import DataFrame, Table
from asgrad.problems.datasets.table_options import TableOptions

_LISTED = 8
_CHOOSE = "exclude it with --drop, or confirm it with --features (drop= and features= in Python)"


def name_source(source: Path | DataFrame) -> str:
    """Return the name of a table for messages."""
    return sanitize_name(str(source), 200) if isinstance(source, Path) else "the data frame"


def name_columns(titles: list[str]) -> list[str]:
    """Return unique names for columns, as pandas gives them."""
    header, taken, seen = list(titles), set(titles), set()
    for index, title in enumerate(titles):
        if not title or title in seen:
            stem = title or f"Unnamed: {index}"
            candidates = (f"{stem}.{n}" if n else stem for n in count())
            header[index] = next(name for name in candidates if name not in taken)
            taken.add(header[index])
        seen.add(title)
    return header


def borrow_names(grid: Grid, header: list[str], label: str) -> list[str]:
    """Return the names of the columns of a file without a header: those of the training table."""
    for names in (header, [name for name in header if name != label]):
        if len(names) == len(grid.header):
            return names
    return grid.fail(
        f"without a header, it must have the {len(header)} columns of the training table, or all "
        f"but the label, got {len(grid.header)}"
    )


class TableReader:
    """Finds and parses the rows and columns of one table. A test table has its `training` table."""

    def __init__(
        self, source: Path | DataFrame, options: TableOptions, training: Table | None = None
    ):
        self._options = options
        self._file = source.name if isinstance(source, Path) else "table"
        self._grid = grid = Grid(
            "data", name_source(source), options.decimal, options.doubtful_rows
        )
        encodings, expected = [options.encoding] if options.encoding else [], None
        required = [name for name in (options.label, options.owner) if name is not None]
        if training:
            required, texts = (
                [training.label],
                (training.columns[n] for n in training.placeholders if n in training.columns),
            )
            known = {*training.header, *map(str, set(training.labels[:10_000]))}.union(*texts)
            encodings = list_encodings(known, training.encoding)
            expected = {"has_header": training.header[0] != "0", "row_names": True}
        key = [{name: getattr(options, name) for name in options.given}, training is None]
        readings, self._checksum = get_applied_readings() or {}, ""
        if isinstance(source, Path) and os.path.isfile(source):
            try:
                self._checksum = compute_checksum(read_blocks(source), key)
            except OSError as error:
                raise AsgradError(f"data: {source} cannot be read: {error.strerror}.") from error
        read_grid(
            grid, source, has_names(required), readings.get(self._checksum, {}),
            header=options.header, encodings=encodings, expected=expected,
        )  # fmt: skip
        if not self._checksum:  # the bytes of other types depend on the version of pyarrow
            blocks = (
                c.parse(".").values.astype("<f8").tobytes() for c in grid.columns if c.is_typed
            )
            sizes = [grid.n_rows][: len(grid.columns)]
            self._checksum = compute_checksum(blocks, [*key, grid.header, sizes])
        self._stored = readings.get(self._checksum, {})
        self._repeated = {name_key(name) for name, n in Counter(grid.header).items() if n > 1}
        self._header = name_columns(grid.header)
        if training and not grid.has_header:
            self._header = borrow_names(grid, list(training.header), training.label)
        self._notes: list[str] = []

    def read(self) -> Table:
        """Return the training table."""
        options, header, grid = self._options, self._header, self._grid
        if options.label is None:
            how = "name the column to predict" if grid.has_header else "give the label's position"
            raise AsgradError(
                f"data: {grid.where} is a table, so {how} with --label (label= in Python). Its "
                f"columns are {list_names(header)}."
            )
        label = self._find(options.label, "label")
        owner = None if options.owner is None else self._find(options.owner, "owner")
        if label == owner:
            raise AsgradError(
                f"owner: must differ from the label, got {short_repr(options.owner)} for both."
            )
        selected = self._select([index for index in (label, owner) if index is not None])
        parser = self._make_parser(label)
        labels = parser.parse(label, is_label=True)
        if options.missing is None and not self._stored and (codes := find_codes(labels)):
            labels[np.isin(labels, codes)] = np.nan
            decisions = parser.decisions[header[label]]
            decisions["missing"] = sorted([*decisions.get("missing", ()), *map(str, codes)])
            parser.note(f"{codes[0]} counts as missing", header[label])
        owners = None if owner is None else parser.parse_text(owner, fold_case=True)
        is_requested = options.features is not None
        columns = {header[i]: parser.parse(i, is_requested=is_requested) for i in selected}
        roles = self._choose_roles(
            columns, labels, [header[label], *[header[i] for i in [owner] if i is not None]]
        )
        required = {header[label]: labels} | ({} if owner is None else {header[owner]: owners})
        return self._make_table(parser, columns, required, roles)

    def read_like(self, training: Table) -> Table:
        """Return a test table, with the column types of `training`."""
        header, grid = self._header, self._grid
        label = self._find(training.label, is_option=False)
        parser = self._make_parser(label)
        names = {name_key(name): name for name in training.header}
        trained = {name: names.get(name_key(name), "") for name in header} | {
            n: n for n in training.header
        }
        profiles = {n: p for n in header if (p := (training.profiles or {}).get(trained[n]))}
        # The option `decimal` holds for every text file, but the numbers of a sheet have points.
        if not self._stored and (grid.is_sheet or not grid.decimal):
            separator = training.reading.get("layout", {}).get("separator", ",")
            parser.marks = recall_marks(grid, profiles, separator, None)

        def parse(index: int) -> np.ndarray:
            name = trained[header[index]]
            role, profile = training.roles.get(name, NUMERIC), profiles.get(header[index])
            if header[index] in self._stored.get("columns", {}) or (
                profile and role == CATEGORICAL
            ):
                return parser.parse(index, is_requested=True)
            if profile and role == NUMERIC and not np.isnan(profile["range"][0]):
                return parser.parse(index, trained=training.reading["columns"][name] | profile)
            return parser.parse_text(index, kept=training.placeholders.get(name))

        unused, labels = set(training.header).difference(training.columns), parse(label)
        columns = {n: parse(i) for i, n in enumerate(header) if n not in unused and i != label}
        return self._make_table(parser, columns, {header[label]: labels}, {})

    def _make_parser(self, label: int) -> ColumnParser:
        """Return the parser of the rows of data, and record the others."""
        grid, stored = self._grid, self._stored
        if stored:
            is_data, summaries = (
                rows.apply_skipped(grid, stored.get("skipped", ())),
                stored["summaries"],
            )
        else:
            numeric = [i for i, column in enumerate(grid.columns) if column.is_numeric]
            is_data = rows.find_rows(grid, numeric, [] if label in numeric else [label])
            summaries = self._find_summaries(is_data, numeric)
        kept = is_data.copy()
        kept[np.flatnonzero(is_data)[summaries]] = False
        self._decisions: Decisions = {"summaries": summaries}
        if grid.layout and not stored:
            is_short = kept & ~(kept := rows.check_widths(grid, kept))
            is_data &= ~is_short
            self._decisions = {
                "layout": grid.layout, "has_header": grid.has_header,
                "skipped": rows.list_skipped(grid, is_data),
                "summaries": np.flatnonzero(~kept[is_data]).tolist(),
            }  # fmt: skip
        grid.header = self._header
        return ColumnParser(grid, kept, self._options.missing, stored.get("columns", {}))

    def _find_summaries(self, is_data: np.ndarray, numeric: list[int]) -> list[int]:
        """Return the indices, among the rows of data, of totals and other statistics."""
        grid, places = self._grid, np.flatnonzero(is_data)
        selection = slice(None) if places.size == is_data.size else places
        numbers, labels = [], []
        for index, column in enumerate(grid.columns if places.size > 1 else ()):
            if index in numeric:  # it may hold a word such as "Total" too
                values, odd, codes = grid.estimate(index)
                numbers.append(values[selection])
                if odd[1:]:
                    is_word = np.bincount(codes, np.isnan(values), len(odd)) > 0
                    texts = [
                        c * (w and not cells.is_missing_number(c))
                        for c, w in zip(odd, is_word.tolist(), strict=True)
                    ]
                    labels.append(Labels(texts, codes[selection], is_text=False))
            elif column.plain is None and column.is_readable:
                texts, codes = column.get_texts(selection)
                labels.append(
                    Labels(["" if cells.is_missing_number(c) else c for c in texts], codes)
                )
        return grid.find_summaries(numbers, labels, lambda row: grid.locate(places[row]))

    def _find(self, column: str, role: str = "", *, is_option: bool = True) -> int:
        """Return the index of a column, given by its name in any spelling or else by position."""
        header, where, width = self._header, self._grid.where, self._grid.width
        similar = [title for title in header if name_key(title) == name_key(column)]
        if name_key(column) in self._repeated and is_option:
            raise AsgradError(
                f"data: {where} has several columns named {short_repr(column)}. Rename them, or "
                "give the column by its position from 0."
            )
        if not similar and is_position(column):
            if not -width <= int(column) < width:
                raise AsgradError(
                    f"data: {where} has columns 0 to {width - 1}, got position {column}."
                )
            index = int(column) % width
            if role:
                self._notes.append(f"the {role} is column {column}, {short_repr(header[index])}")
            return index
        if not similar and not self._grid.has_header:
            raise AsgradError(
                f"data: {where} has no header, so give {short_repr(column)} by its position, from "
                "0 or as -1 for the last column. If the first row is the header, add --header "
                "(header=True in Python)."
            )
        if not similar and len(header) > MAX_LISTED:
            raise AsgradError(
                f"data: {where} has no column {short_repr(column)}. Its columns are "
                f"{list_names(header)}."
            )
        return column_index(where, similar[0] if len(similar) == 1 else column, header)

    def _select(self, reserved: list[int]) -> list[int]:
        """Return the indices of the columns that `drop` or `features` leave, without `reserved`."""
        options, header = self._options, self._header
        key = "drop" if options.features is None else "features"
        listed = {self._find(column) for column in options.features or options.drop or ()}
        if overlap := listed.intersection(reserved):
            raise AsgradError(
                f"{key}: must not list the label or the owner, got "
                f"{short_repr(header[min(overlap)])}."
            )
        others = set(range(len(header))).difference(reserved)
        selected = others - listed if key == "drop" else listed
        if excluded := [header[index] for index in sorted(others - selected)]:
            self._notes.append(f"dropped as requested: {list_names(excluded, _LISTED)}")
        return sorted(selected)

    def _choose_roles(
        self, columns: dict[str, np.ndarray], labels: np.ndarray, reserved: list[str]
    ) -> dict[str, str]:
        """Return the role of each column. Rows that will be held out count too."""
        if self._stored:
            return {name: self._stored["columns"][name]["role"] for name in columns}
        is_requested, has_label = self._options.features is not None, ~is_missing(labels)
        selection = slice(None) if has_label.all() else has_label
        indexes = set() if is_requested else self._find_indexes(columns, reserved)
        for name in sorted(indexes - self._grid.stored_index):
            if column_roles.may_be_measured(name, columns[name][selection], labels[selection]):
                self._grid.fail(f"{short_repr(name)} may count the rows or be a feature; {_CHOOSE}")
        roles = {
            name: column_roles.choose_role(
                name, values[selection], is_index=name in indexes, is_requested=is_requested
            )
            for name, values in columns.items()
        }
        if {NUMERIC, CATEGORICAL}.isdisjoint(roles.values()):  # as in a trend over time
            roles |= {
                n: NUMERIC for n in columns if roles[n] == DATES and columns[n].dtype != object
            }
        for name, values in columns.items():
            if values.dtype == object and roles[name] != DATES and not is_requested:
                if cell := column_roles.find_quantities(values[:1000], roles[name]):
                    self._grid.fail(
                        f"column {short_repr(name)} holds numbers with suffixes, such as "
                        f"{short_repr(cell)}; write plain numbers in one unit, or {_CHOOSE}"
                    )
        return roles

    def _find_indexes(self, columns: dict[str, np.ndarray], reserved: list[str]) -> set[str]:
        """Return the names of the columns that number the rows."""
        kept = [name for name in self._header if name in columns or name in reserved]
        declared = self._grid.stored_index & columns.keys()
        indexes = column_roles.find_indexes(kept, columns) | declared
        named = [n for n in columns.keys() - declared if not column_roles.is_saved_index(n)]
        if indexes == columns.keys() and len(named) == 1 and self._options.drop is None:
            indexes.remove(named[0])
            self._notes.append(f"{short_repr(named[0])} counts the rows, but is the only feature")
        return indexes

    def _make_table(
        self,
        parser: ColumnParser,
        columns: dict[str, np.ndarray],
        required: dict[str, np.ndarray],
        roles: dict[str, str],
    ) -> Table:
        """Return the rows that have the `required` columns: the label, and any owner."""
        grid, name = self._grid, self._file.split(".")[0] or self._file
        (label, labels), *owners = required.items()
        is_complete = np.ones(labels.size, bool)
        for title, values in required.items():
            if not (absent := is_missing(values)).any():
                continue
            present = values[~absent]
            is_once = values.dtype == object and len(set(present)) == present.size
            if is_once and not (absent[0] or self._stored) and 2 * present.size < values.size:
                grid.fail(f"{short_repr(title)} is written once per group; repeat it in every row")
            count = pluralize(int((absent & is_complete).sum()), "row")
            self._notes.append(f"dropped {count} of {name} without {short_repr(title)}")
            is_complete &= ~absent
        if not is_complete.any():
            needed = " and ".join(map(short_repr, required))
            raise AsgradError(f"data: {grid.where} has no row with a value of {needed}.")
        decided = {
            title: decisions | ({"role": roles[title]} if title in roles else {})
            for title, decisions in parser.decisions.items()
        }
        table = Table(
            name, columns, label, labels, owners[0][1].astype(str) if owners else None,
            (*(f"{self._file}: {note}" for note in grid.notes), *self._notes, *parser.notes),
            self._options, tuple(self._header), roles, parser.placeholders,
            {self._checksum: self._stored or self._decisions | {"columns": decided}},
            profiles=parser.profiles,
            limits_values=get_stored_preparation().get("far values", True),
            encoding=grid.layout.get("encoding", "utf-8"),
        )  # fmt: skip
        return table if is_complete.all() else table.take(np.flatnonzero(is_complete))
