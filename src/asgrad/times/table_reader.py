"""Reading of job durations from CSV, Excel and Parquet tables."""

from __future__ import annotations

import os
import re
import unicodedata
from array import array
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from decimal import Context, Decimal, InvalidOperation, localcontext
from functools import partial
from typing import Any

import numpy as np

from asgrad._utils.system import check_memory
from asgrad._utils.tables.cells import is_missing_number
from asgrad._utils.tables.csv_file import CsvFile
from asgrad._utils.tables.durations import UNITS, parse_seconds, parse_timestamp, split_unit
from asgrad._utils.tables.names import name_key, normalize_worker_name
from asgrad._utils.tables.worker_rows import Row, read_rows
from asgrad._utils.text_io import MAX_LINES, MAX_TEXT_BYTES
from asgrad.errors import AsgradError, pluralize, short_repr, warn
from asgrad.times.table_columns import Columns, Layout, find_layout, is_summary, score_header

MAX_WORKERS = 1_000_000
"""Maximum number of workers in a table."""
_MAX_UNIX_SECONDS = 10**11  # the year 5138; larger timestamps count milliseconds or less
_SPREADSHEET_DAYS = 43_831, 54_789  # the years 2020 to 2049, in days since 1900
_SECOND = UNITS["s"]


def read_durations(
    path: str, columns: Columns, unit: str, decimal: str, *, legacy: bool
) -> dict[str, np.ndarray]:
    """Read a table of times and return each worker's durations in seconds, by worker name.

    The entries are in the order of the worker indices. See `FromTable` for the parameters and the
    accepted tables.
    """
    with open(os.path.expanduser(path), "rb") as file:
        is_parquet = file.read(4) == b"PAR1"
    table = (
        _ParquetFile(path)
        if is_parquet
        else CsvFile("FromTable", path, partial(score_header, columns))
    )
    layout = find_layout(path, columns, table.header)
    size = _SECOND if legacy else UNITS.get(unit.casefold())
    reader = _DurationCollector(path, table.header, layout, size, legacy)
    rows = (
        read_rows(table, layout.label, layout.values, decimal)
        if isinstance(table, CsvFile)
        else table.rows(layout.label, layout.values)
    )
    # The caller's context may have a lower precision.
    with localcontext(Context(prec=50, traps=[InvalidOperation])):
        for location, label, cells in rows:
            reader.add_row(location, label, cells)
    durations = reader.finish()
    return {name: np.array(durations[name]) for name in _sort_names(path, durations)}


class _DurationCollector:
    """Collects the durations in the rows of a table, and counts what it skips."""

    def __init__(
        self, path: str, header: Sequence[str], layout: Layout, unit: Decimal | None, legacy: bool
    ):
        self._path, self._is_wide, self._legacy = path, layout.is_wide, legacy
        self._titles = [header[index] for index in layout.values]
        self._units = [unit or split_unit(title)[1] for title in self._titles]
        self._durations: dict[str, array[float]] = defaultdict(lambda: array("d"))
        self._names: dict[str, str] = {}  # the first spelling of each name, by its key
        self._summaries: Counter[str] = Counter()
        self._n_missing, self._first_missing = 0, ""
        self._may_be_days = len(self._titles) == 2 and not self._is_wide and not self._units[0]
        if self._is_wide:
            self._workers = [normalize_worker_name(_without_unit(title)) for title in self._titles]
            ((name, count),) = Counter(self._workers).most_common(1)
            if count > 1:
                raise AsgradError(
                    f"FromTable: {path}: column {short_repr(name)} appears {count} times; column "
                    "names must be unique."
                )

    def add_row(self, location: str, label: str, cells: list[str]) -> None:
        """Add the durations in a row; `label` is its worker or, in a wide table, its label."""
        if not self._is_wide:
            self._add(location, label, cells, 0)
        elif is_summary(label):
            self._summaries[label] += 1
        else:
            for column, (name, cell) in enumerate(zip(self._workers, cells, strict=True)):
                self._add(location, name, [cell], column)

    def finish(self) -> dict[str, array[float]]:
        """Return the durations by worker, and warn of what was skipped or assumed."""
        if not self._durations:
            raise AsgradError(f"FromTable: {self._path} has no rows.")
        for name, durations in self._durations.items():
            if not durations:
                raise AsgradError(
                    f"FromTable: {self._path}: every worker needs at least one time, but all times "
                    f"of {short_repr(name)} are missing. Add one, or remove the worker."
                )
        prefix = f"FromTable: {self._path}:"
        if self._summaries:
            warn(
                f"{prefix} skipped {short_repr(list(self._summaries))[1:-1]} as totals or "
                "averages. If a worker has such a name, rename it."
            )
        if self._n_missing:
            skipped = pluralize(self._n_missing, "cell" if self._is_wide else "row")
            warn(f"{prefix} skipped {skipped} without a time, the first at {self._first_missing}.")
        if self._may_be_days:
            warn(
                f"{prefix} {' and '.join(self._titles)} are read as seconds, but look like "
                "spreadsheet dates. Give the unit with unit=days or unit=s."
            )
        names = list(self._durations)
        # Names such as w0, w1, w2 leave no doubt about the layout.
        stems = {re.sub(r"\d+", "", name) for name in names}
        if self._is_wide and (len(stems) > 1 or stems == {""}):
            warn(
                f"{prefix} read as one column per worker: {short_repr(names)[1:-1]}. If it has one "
                "row per job, name the columns with worker=...,seconds=..."
            )
        return self._durations

    def _add(self, location: str, name: str, cells: list[str], column: int) -> None:
        """Add one job, given by its duration or by its start and end."""
        if name not in self._durations:
            if is_summary(name) and not self._legacy:
                self._summaries[name] += 1
                return
            name = self._register(location, name)
        durations = self._durations[name]
        if any(map(is_missing_number, cells)):
            self._n_missing += 1
            self._first_missing = self._first_missing or location.rpartition(", ")[2]
        elif len(cells) == 1:
            durations.append(self._parse_duration(location, cells[0], column))
        else:
            durations.append(self._parse_interval(location, cells))

    def _register(self, location: str, name: str) -> str:
        """Validate a worker's name and return its first spelling, whose Unicode form may differ."""
        if not name:
            raise AsgradError(f"FromTable: {location}: the worker is missing.")
        first = self._names.setdefault(name if self._legacy else name_key(name), name)
        if unicodedata.normalize("NFC", first) != unicodedata.normalize("NFC", name):
            raise AsgradError(
                f"FromTable: {location}: the workers {short_repr(first)} and {short_repr(name)} "
                "differ only in letter case or spacing. Use one spelling, or rename one of them."
            )
        if len(self._names) > MAX_WORKERS:
            raise AsgradError(
                f"FromTable: {location}: a table may have at most {MAX_WORKERS:,} workers. Check "
                "that the worker column does not hold job numbers."
            )
        return first

    def _parse_duration(self, location: str, cell: str, column: int) -> float:
        """Parse a duration >= 0, which may be infinite."""
        seconds = parse_seconds(cell, self._units[column] or _SECOND)
        if seconds is None or seconds < 0:
            hint = ""
            if self._is_wide:
                hint = " If it has one row per job, name the columns with worker=...,seconds=..."
            raise AsgradError(
                f"FromTable: {location}: {self._titles[column]} must be a number >= 0, got "
                f"{short_repr(cell)}.{hint}"
            )
        return float(seconds)

    def _parse_interval(self, location: str, cells: list[str]) -> float:
        """Return the seconds between a job's start and end."""
        start, end = (
            parse_timestamp(cell, unit or _SECOND)
            for cell, unit in zip(cells, self._units, strict=True)
        )
        if start is None or end is None or not (start.is_finite() and start <= end):
            raise AsgradError(
                f"FromTable: {location}: {' and '.join(self._titles)} must be numbers or ISO 8601 "
                f"times with start <= end, got {short_repr(cells[0])} and {short_repr(cells[1])}."
            )
        if start > _MAX_UNIX_SECONDS and not self._units[0]:
            raise AsgradError(
                f"FromTable: {location}: {self._titles[0]} is too large for a time in seconds, got "
                f"{short_repr(cells[0])}. Give the unit, as in unit=ms."
            )
        self._may_be_days &= _SPREADSHEET_DAYS[0] <= start <= end < _SPREADSHEET_DAYS[1]
        self._may_be_days &= ":" not in cells[0]
        return float(end - start)


def _without_unit(title: str) -> str:
    """Return a column name such as "gpu-1 (ms)" without its unit."""
    return re.sub(r"[\W_]+[^\W_]+[)\]]?$", "", title) if split_unit(title)[1] else title


def _sort_names(path: str, unsorted: Iterable[str]) -> list[str]:
    """Return the worker names sorted, numerically if all are integers."""
    try:
        names = sorted(unsorted, key=int)
    except ValueError:
        return sorted(unsorted)
    for number, name in enumerate(names, int(names[0])):
        if int(name) != number:
            raise AsgradError(
                f"FromTable: {path}: workers range from {names[0]} to {names[-1]}, but worker "
                f"{number} has no rows. Number them consecutively or use string names."
            )
    return names


class _ParquetFile:
    """A Parquet file whose rows are read as strings, like those of a `CsvFile`."""

    def __init__(self, path: str):
        import pyarrow
        from pyarrow import parquet

        self._path = path
        try:
            self._metadata = parquet.read_metadata(os.path.expanduser(path))
            self._schema = self._metadata.schema.to_arrow_schema()
        except pyarrow.ArrowException as error:
            raise self._make_read_error(error) from error
        self.header: list[str] = self._schema.names

    def rows(self, label: int | None, values: Sequence[int]) -> Iterator[Row]:
        """Yield the location, the label and the values of each row, as strings."""
        import pyarrow
        from pyarrow import parquet

        names = [self.header[index] for index in (label, *values) if index is not None]
        self._check_size(names)
        if len(values) == 1:
            self._check_types(*names)
        try:
            with parquet.ParquetFile(os.path.expanduser(self._path)) as file:
                batches = (
                    [_as_strings(batch[name]) for name in names]
                    for batch in file.iter_batches(1024, columns=names)
                )
                rows = (row for batch in batches for row in zip(*batch, strict=True))
                for number, row in enumerate(rows):
                    name = "" if label is None else normalize_worker_name(row[0])
                    yield f"{self._path}, row {number}", name, list(row[-len(values) :])
        except pyarrow.ArrowException as error:
            raise self._make_read_error(error) from error

    def _check_size(self, names: list[str]) -> None:
        """Raise if the columns `names` exceed the limits, before any of them is read."""
        metadata, wanted = self._metadata, set(names)
        chunks = (
            metadata.row_group(group).column(column)
            for group in range(metadata.num_row_groups)
            for column in range(metadata.num_columns)
        )
        size = sum(c.total_uncompressed_size for c in chunks if c.path_in_schema in wanted)
        if metadata.num_rows > MAX_LINES or size > MAX_TEXT_BYTES:
            raise AsgradError(
                f"FromTable: {self._path} may have at most {MAX_LINES:,} rows and "
                f"{MAX_TEXT_BYTES // 10**6} MB after decompression, got {metadata.num_rows:,} rows "
                f"and {size // 10**6} MB. Use a sample of the rows."
            )
        check_memory("FromTable", self._path, size + 24 * metadata.num_rows * len(names))

    def _check_types(self, worker: str, duration: str) -> None:
        """Raise if the columns of workers and durations have unsuitable types."""
        from pyarrow import types

        kind = self._schema.field(worker).type
        if types.is_dictionary(kind):
            kind = kind.value_type
        if not (types.is_integer(kind) or str(kind) in ("string", "large_string", "string_view")):
            raise AsgradError(
                f"FromTable: {self._path}: column {worker!r} must hold integers or strings, got "
                f"{kind}."
            )
        kind = self._schema.field(duration).type
        if types.is_timestamp(kind) or types.is_date(kind):
            raise AsgradError(
                f"FromTable: {self._path}: column {duration!r} must hold durations in seconds, got "
                f"{kind}. For timestamps, name two columns with start=...,end=..."
            )

    def _make_read_error(self, error: Exception) -> AsgradError:
        """Return the error for a file that PyArrow cannot read."""
        reason = str(error).partition("\n")[0]
        return AsgradError(f"FromTable: {self._path} is not a valid Parquet file: {reason}")


def _as_strings(column: Any) -> list[str]:
    """Return the cells of an Arrow array as strings. Temporal types keep their unit."""
    unit = getattr(column.type, "unit", "")
    cells = (column.cast("int64") if unit else column).to_pylist()
    return ["" if cell is None else f"{cell}{unit}".strip() for cell in cells]
