"""Tables with a label column: each column is typed as numbers or text. Nothing is fitted here."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

import numpy as np

from asgrad._utils.text_io import column_index, name_key
from asgrad.errors import AsgradError, pluralize, sanitize_name, short_repr
from asgrad.problems.datasets import table_cells

if TYPE_CHECKING:
    from asgrad.problems.datasets.table_io import RawTable

_SUFFIXES = {".csv", ".tsv", ".parquet", ".pq"}
# A column that mixes numbers and words, such as 0, 1, 2, 3+, is categorical if it has fewer
# distinct numbers per word than this.
_NUMBERS_PER_WORD = 5
# In a label column with at most this many distinct values, a word is a class, not a missing value.
_FEW_LABELS = 20
_MAX_LISTED = 30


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
        All columns except the label and the owner.
    label : str
        Name of the label column.
    labels : numpy.ndarray
        The label column. It has no missing values.
    owners : numpy.ndarray or None
        The owner of each row, as strings.
    notes : tuple of str
        The choices made while reading.
    """

    name: str
    columns: dict[str, np.ndarray]
    label: str
    labels: np.ndarray
    owners: np.ndarray | None
    notes: tuple[str, ...]

    def take(self, rows: np.ndarray) -> Table:
        """Return the subset with the given row indices, in that order."""
        columns = {name: values[rows] for name, values in self.columns.items()}
        owners = None if self.owners is None else self.owners[rows]
        return replace(self, columns=columns, labels=self.labels[rows], owners=owners)


def is_frame(source: object) -> bool:
    """Return True for a data frame of pandas or Polars, or an Arrow table."""
    return hasattr(source, "columns") and hasattr(source, "shape")


def is_table_file(path: Path) -> bool:
    """Return True if a file is named like a CSV or Parquet file, compressed or not."""
    return not _SUFFIXES.isdisjoint(suffix.lower() for suffix in path.suffixes[-2:])


def read_table(source: Path | DataFrame, label: str | None, owner: str | None = None) -> Table:
    """Read a CSV file, a Parquet file or a data frame, and drop rows without a label or owner.

    Parameters
    ----------
    source : Path or data frame
        The table.
    label : str or None
        Name of the label column. None raises an error that lists the columns.
    owner : str, optional
        Name of the column that assigns each row to a worker.
    """
    from asgrad.problems.datasets.table_io import read_columns  # imports pyarrow

    where, name = "the data frame", "table"
    if isinstance(source, Path):
        where, name = sanitize_name(str(source), 200), source.name.split(".")[0] or source.name
    raw = read_columns(source, [str(column) for column in (label, owner) if column is not None])
    header = [title or f"Unnamed: {index}" for index, title in enumerate(raw.header)]
    if label is None:
        raise AsgradError(
            f"data: {where} is a table, so name the column to predict with --label (label= in "
            f"Python). Its columns are {list_names(header)}."
        )
    for title, n_uses in Counter(header).items():
        if n_uses > 1:
            raise AsgradError(
                f"data: {where}: column names must be unique, got {short_repr(title)} {n_uses} "
                "times. Rename them."
            )
    label_at = _find_column(where, str(label), header)
    owner_at = None if owner is None else _find_column(where, str(owner), header)
    if label_at == owner_at:
        raise AsgradError(f"owner: must differ from the label, got {short_repr(owner)} for both.")
    parser = _ColumnParser(where, raw._replace(header=header))
    labels = parser.parse(label_at, is_label=True)
    owners = None if owner_at is None else parser.parse_owners(owner_at)
    is_complete = np.ones(labels.size, bool)
    for index, values in ((label_at, labels), (owner_at, owners)):
        if index is not None and values is not None and (absent := is_missing(values)).any():
            count = pluralize(int((absent & is_complete).sum()), "row")
            is_complete = is_complete & ~absent
            parser.notes.append(f"dropped {count} of {name} without {short_repr(header[index])}")
    if not is_complete.any():
        needed = " and ".join(short_repr(header[i]) for i in (label_at, owner_at) if i is not None)
        raise AsgradError(f"data: {where} has no row with a value of {needed}.")
    columns = {
        title: parser.parse(index)
        for index, title in enumerate(header)
        if index not in (label_at, owner_at)
    }
    owners = None if owners is None else owners.astype(str)
    table = Table(name, columns, header[label_at], labels, owners, (*raw.notes, *parser.notes))
    return table if is_complete.all() else table.take(np.flatnonzero(is_complete))


def read_features(source: Path | DataFrame, names: list[str]) -> dict[str, np.ndarray]:
    """Return all columns of a table that needs no label. `names` identify a CSV file's header."""
    from asgrad.problems.datasets.table_io import read_columns

    raw = read_columns(source, names)
    parser = _ColumnParser(str(source) if isinstance(source, Path) else "the data frame", raw)
    return {title: parser.parse(index) for index, title in enumerate(raw.header)}


def is_missing(values: np.ndarray) -> np.ndarray:
    """Return the boolean mask of the missing values in a column of a `Table`."""
    mask: np.ndarray = values == "" if values.dtype == object else np.isnan(values)
    return mask


def list_names(names: list[str] | tuple[str, ...], limit: int = _MAX_LISTED) -> str:
    """Return up to `limit` quoted names for a message, and the number of the others."""
    rest = f" and {len(names) - limit} more" if len(names) > limit else ""
    return ", ".join(map(short_repr, names[:limit])) + rest


def _find_column(where: str, name: str, header: list[str]) -> int:
    """Return the index of a column, ignoring case and spacing unless there is an exact match."""
    similar = [title for title in header if name_key(title) == name_key(name)]
    if not similar and len(header) > _MAX_LISTED:
        raise AsgradError(
            f"data: {where} has no column {short_repr(name)}. Its columns are {list_names(header)}."
        )
    return column_index(where, similar[0] if len(similar) == 1 else name, header)


class _ColumnParser:
    """Converts a table's Arrow columns to numbers or text, and records its choices for the user."""

    def __init__(self, where: str, raw: RawTable):
        self._where, self._raw, self.notes = where, raw, list[str]()

    def parse(self, index: int, *, is_label: bool = False) -> np.ndarray:
        """Return a column as numbers if it holds numbers, otherwise as text."""
        import pyarrow as pa

        name, array = self._raw.header[index], self._raw.columns[index]
        if pa.types.is_integer(array.type) or pa.types.is_floating(array.type):
            return self._check_finite(name, array.to_numpy(zero_copy_only=False).astype(float))
        distinct, codes = self._encode(index)
        if name in self._raw.categorical:
            return self._to_categories(name, distinct, codes, fold_case=False)
        numbers = table_cells.parse_plain_numbers(distinct, has_point=self._raw.has_point)
        if numbers is not None:
            return self._check_finite(name, numbers[codes])
        ratio = np.inf if is_label and len(distinct) <= _FEW_LABELS else _NUMBERS_PER_WORD
        try:
            parsed = table_cells.parse_numbers(distinct, self._get_decimal_mark, min_ratio=ratio)
        except AsgradError as error:
            raise AsgradError(f"data: {self._where}, column {short_repr(name)}: {error}") from None
        if parsed is None:
            return self._to_categories(name, distinct, codes, fold_case=False)
        numbers, words = parsed
        if words:
            self.notes.append(
                f"text among the numbers of {short_repr(name)} counts as missing: "
                f"{list_names(words, 5)}"
            )
        return self._check_finite(name, numbers[codes])

    def parse_owners(self, index: int) -> np.ndarray:
        """Return the column of data owners as names, normalized like those in a table of times."""
        return self._to_categories(self._raw.header[index], *self._encode(index), fold_case=True)

    def _encode(self, index: int) -> tuple[list[str], np.ndarray]:
        """Return the distinct cells of a column as strings, and each row's index into them."""
        import pyarrow as pa

        array = self._raw.columns[index]
        try:
            encoded = array.dictionary_encode()
            distinct = encoded.dictionary.cast(pa.large_string()).fill_null("").to_pylist()
        except (pa.ArrowException, UnicodeError):
            raise AsgradError(
                f"data: {self._where}: column {short_repr(self._raw.header[index])} must hold "
                f"numbers or text, got {short_repr(str(array.type))}. Remove or convert it."
            ) from None
        codes = encoded.indices.cast(pa.int64()).fill_null(len(distinct)).to_numpy()
        return [*map(str.strip, distinct), ""], codes

    def _to_categories(
        self, name: str, distinct: list[str], codes: np.ndarray, *, fold_case: bool
    ) -> np.ndarray:
        """Return a column of text with one spelling per category."""
        counts = np.bincount(codes, minlength=len(distinct))
        names = table_cells.parse_categories(distinct, counts, fold_case=fold_case)
        spelled = set(distinct)
        for cell, merged in zip(distinct, names, strict=True):
            if merged and merged != cell and merged in spelled:
                self.notes.append(
                    f"spellings in {short_repr(name)} such as {short_repr(cell)} and "
                    f"{short_repr(merged)} count as the same value"
                )
                break
        return np.array(names, object)[codes]

    def _check_finite(self, name: str, numbers: np.ndarray) -> np.ndarray:
        """Return `numbers` after checking that their squares can be summed."""
        if (too_large := np.abs(numbers) > table_cells.MAX_MAGNITUDE).any():
            raise AsgradError(
                f"data: {self._where}: column {short_repr(name)} must be finite and at most "
                f"{table_cells.MAX_MAGNITUDE:g} in magnitude, got {numbers[too_large][0]} in "
                f"data row {np.argmax(too_large) + 1}. Leave the cell empty to mark it as missing."
            )
        return numbers

    @cached_property
    def _decimal_marks(self) -> dict[str, str]:
        """The decimal marks that the numbers in all text columns require."""
        import pyarrow as pa

        texts = (column for column in self._raw.columns if column.type == pa.string())
        return table_cells.find_decimal_marks(
            cell for column in texts for cell in column.unique().drop_null().to_pylist()
        )

    def _get_decimal_mark(self, cell: str) -> str:
        """Return the table's decimal mark, to interpret an ambiguous `cell` such as 1,250."""
        if len(self._decimal_marks) == 1:
            return next(iter(self._decimal_marks))
        if not self._raw.has_point:
            raise AsgradError(
                f"{short_repr(cell)} is ambiguous; remove the thousands separators, or write "
                "decimals with more or fewer than three digits."
            )
        if "," in cell:
            self.notes.append(f"the comma in {short_repr(cell)} is read as a thousands separator")
        return "."
