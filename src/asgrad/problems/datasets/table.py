"""Tables with a label column: each column is typed as numbers or text. Nothing is fitted here."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

import numpy as np

from asgrad._utils.tables.names import MAX_LISTED, column_index, list_names, name_key
from asgrad.errors import AsgradError, pluralize, sanitize_name, short_repr
from asgrad.problems.datasets.column_roles import find_indexes, is_missing, is_saved_index
from asgrad.problems.datasets.table_options import TableOptions, is_position

if TYPE_CHECKING:
    from asgrad.problems.datasets.column_parser import ColumnParser
    from asgrad.problems.datasets.table_io import RawTable

_SUFFIXES = {".csv", ".tsv", ".psv", ".xlsx", ".zip", ".parquet", ".pq"}
_LISTED = 8


class DataFrame(Protocol):
    """A data frame of pandas or Polars, or an Arrow table."""

    @property
    def columns(self) -> object:
        """The columns or their names."""

    @property
    def shape(self) -> tuple[int, ...]:
        """The numbers of rows and columns."""


@dataclass(frozen=True, eq=False)
class Table:
    """The labeled rows of a table.

    A column is a float64 array with NaN for missing values, or an object array of strings with "".

    Attributes
    ----------
    name : str
        Name used in labels and messages.
    columns : dict of str to numpy.ndarray
        All columns except the label, the owner and those that the user has excluded.
    label : str
        Name of the label column.
    labels : numpy.ndarray
        The label column. It has no missing values.
    owners : numpy.ndarray or None
        The owner of each row, as strings.
    notes : tuple of str
        The choices made while reading.
    options : TableOptions
        The user's overrides.
    header : tuple of str
        The names of all columns of the source, in order.
    indexes : frozenset of str
        The columns that number the rows. They are found before any rows are left out.
    placeholders : dict of str to frozenset of str
        For each column of text, the cells such as "NA" that were kept as values.
    """

    name: str
    columns: dict[str, np.ndarray]
    label: str
    labels: np.ndarray
    owners: np.ndarray | None
    notes: tuple[str, ...]
    options: TableOptions
    header: tuple[str, ...]
    indexes: frozenset[str]
    placeholders: dict[str, frozenset[str]]

    def take(self, rows: np.ndarray) -> Table:
        """Return the subset with the given row indices, in that order."""
        columns = {name: values[rows] for name, values in self.columns.items()}
        owners = None if self.owners is None else self.owners[rows]
        return replace(self, columns=columns, labels=self.labels[rows], owners=owners)


def is_frame(source: object) -> bool:
    """Return True for a data frame of pandas or Polars, or an Arrow table."""
    return hasattr(source, "columns") and hasattr(source, "shape")


def is_table_file(path: Path) -> bool:
    """Return True if a file is named like a CSV, Excel or Parquet file, compressed or not."""
    return not _SUFFIXES.isdisjoint(suffix.lower() for suffix in path.suffixes[-2:])


def read_table(source: Path | DataFrame, options: TableOptions) -> Table:
    """Read a file, a folder of Parquet files or a data frame; drop rows without a label or owner.

    Without `options.label`, an error lists the columns.
    """
    reader = _Reader(source, options, [c for c in (options.label, options.owner) if c is not None])
    header = reader.header
    if options.label is None:
        how = "name the column to predict" if reader.raw.has_header else "give the label's position"
        raise AsgradError(
            f"data: {reader.where} is a table, so {how} with --label (label= in Python). Its "
            f"columns are {list_names(header)}."
        )
    label = reader.find(options.label, "label")
    owner = None if options.owner is None else reader.find(options.owner, "owner")
    if label == owner:
        raise AsgradError(
            f"owner: must differ from the label, got {short_repr(options.owner)} for both."
        )
    labels = reader.parser.parse(label, is_label=True)
    owners = None if owner is None else reader.parser.parse_text(owner, fold_case=True)
    is_requested = options.features is not None
    columns = {
        header[index]: reader.parser.parse(index, is_requested=is_requested)
        for index in reader.select([i for i in (label, owner) if i is not None])
    }
    indexes = set[str]()
    if options.legacy:
        reader.notes.append(
            "the table is read by the rules of version 0.1, which may keep row counters as "
            "features; for a new run, use --no-legacy-table"
        )
    elif not is_requested:
        kept = [name for name in header if name in columns or name not in reader.excluded]
        indexes = find_indexes(kept, columns) | (reader.raw.stored_index & columns.keys())
        named = [
            name for name in columns.keys() - reader.raw.stored_index if not is_saved_index(name)
        ]
        if indexes == columns.keys() and len(named) == 1 and options.drop is None:
            indexes.remove(named[0])
            reader.notes.append(f"{short_repr(named[0])} counts the rows, but is the only feature")
    return reader.make_table(columns, label, labels, owner, owners, indexes)


def read_test_table(source: Path | DataFrame, training: Table) -> Table:
    """Read labeled rows with the options and the column types of the table `training`."""
    reader = _Reader(source, training.options, [training.label], training)
    label = reader.find(training.label)
    labels = reader.parse_like(label, training, is_label=True)
    return reader.make_table(reader.parse_features(training), label, labels, None, None, set())


def read_features(
    source: Path | DataFrame, names: list[str], training: Table
) -> dict[str, np.ndarray]:
    """Return the columns of new rows, which need no label. `names` identify a CSV file's header."""
    return _Reader(source, training.options, names, training).parse_features(training)


class _Reader:
    """Finds and parses the columns of one table, and records its choices for the user."""

    def __init__(
        self,
        source: Path | DataFrame,
        options: TableOptions,
        required: Sequence[str],
        training: Table | None = None,
    ):
        # These modules import pyarrow.
        from asgrad.problems.datasets import column_parser, table_io

        self.where, self._name, self._options = "the data frame", "table", options
        if isinstance(source, Path):
            self.where = sanitize_name(str(source), 200)
            self._name = source.name.split(".")[0] or source.name
        raw = table_io.read_columns(source, required, options)
        self.header = self._name_columns(raw, training)
        self.raw: RawTable = raw._replace(header=self.header)
        self.parser: ColumnParser = column_parser.ColumnParser(self.where, self.raw, options)
        self.notes, self.excluded = list(raw.notes), set[str]()
        self._n_named = max((i for i, title in enumerate(raw.header, 1) if title), default=0)

    def _name_columns(self, raw: RawTable, training: Table | None) -> list[str]:
        """Return unique column names. A file without a header takes those of `training`."""
        if training and not raw.has_header:
            unlabeled = [name for name in training.header if name != training.label]
            for names in (list(training.header), unlabeled):
                if len(names) == len(raw.header):
                    return names
            raise AsgradError(
                f"data: {self.where} has no header, so it must have the {len(training.header)} "
                f"columns of the training table, got {len(raw.header)}."
            )
        header = list(raw.header)
        for index in (index for index, title in enumerate(header) if not title):
            candidates = (f"Unnamed: {index}{f'.{n}' if n else ''}" for n in count())
            header[index] = next(name for name in candidates if name not in header)
        for title, n_uses in Counter(header).items():
            if n_uses > 1:
                raise AsgradError(
                    f"data: {self.where}: column names must be unique, got {short_repr(title)} "
                    f"{n_uses} times. Rename them."
                )
        return header

    def find(self, column: str, role: str = "") -> int:
        """Return the index of a column, given by its name in any spelling or else by position."""
        header, where = self.header, self.where
        similar = [title for title in header if name_key(title) == name_key(column)]
        if not similar and is_position(column):
            if not -self._n_named <= int(column) < self._n_named:
                raise AsgradError(
                    f"data: {where} has columns 0 to {self._n_named - 1}, got position {column}."
                )
            index = int(column) % self._n_named
            if role:
                self.notes.append(f"the {role} is column {column}, {short_repr(header[index])}")
            return index
        if not similar and not self.raw.has_header:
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

    def select(self, reserved: list[int]) -> list[int]:
        """Return the indices of the columns that `drop` or `features` leave, without `reserved`."""
        options = self._options
        key = "drop" if options.features is None else "features"
        listed = {self.find(column) for column in options.features or options.drop or ()}
        if overlap := listed.intersection(reserved):
            raise AsgradError(
                f"{key}: must not list the label or the owner, got "
                f"{short_repr(self.header[min(overlap)])}."
            )
        others = set(range(len(self.header))).difference(reserved)
        selected = others - listed if key == "drop" else listed
        if excluded := [self.header[index] for index in sorted(others - selected)]:
            self.notes.append(f"dropped as requested: {list_names(excluded, _LISTED)}")
        self.excluded.update(excluded)
        return sorted(selected)

    def parse_features(self, training: Table) -> dict[str, np.ndarray]:
        """Return the columns, except those that are no candidates for features in `training`."""
        unused = set(training.header).difference(training.columns)
        return {
            name: self.parse_like(index, training)
            for index, name in enumerate(self.header)
            if name not in unused
        }

    def parse_like(self, index: int, training: Table, *, is_label: bool = False) -> np.ndarray:
        """Return a column, as text if it is text in `training`."""
        key = name_key(self.header[index])
        kept = [cells for name, cells in training.placeholders.items() if name_key(name) == key]
        if kept and not self._options.legacy:
            return self.parser.parse_text(index, kept=kept[0])
        return self.parser.parse(index, is_label=is_label, is_requested=True)

    def make_table(
        self,
        columns: dict[str, np.ndarray],
        label: int,
        labels: np.ndarray,
        owner: int | None,
        owners: np.ndarray | None,
        indexes: set[str],
    ) -> Table:
        """Return the rows that have a label and, if there is such a column, an owner."""
        header, notes = self.header, [*self.notes, *self.parser.notes]
        is_complete = np.ones(labels.size, bool)
        for index, values in ((label, labels), (owner, owners)):
            if index is not None and values is not None and (absent := is_missing(values)).any():
                rows = pluralize(int((absent & is_complete).sum()), "row")
                is_complete = is_complete & ~absent
                notes.append(f"dropped {rows} of {self._name} without {short_repr(header[index])}")
        if not is_complete.any():
            needed = " and ".join(short_repr(header[i]) for i in (label, owner) if i is not None)
            raise AsgradError(f"data: {self.where} has no row with a value of {needed}.")
        table = Table(
            self._name,
            columns,
            header[label],
            labels,
            None if owners is None else owners.astype(str),
            tuple(notes),
            self._options,
            tuple(header),
            frozenset(indexes),
            self.parser.placeholders,
        )
        return table if is_complete.all() else table.take(np.flatnonzero(is_complete))
