"""Reading of CSV files, Parquet files and data frames into named Arrow columns."""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple

import pyarrow as pa

from asgrad._utils.limits import check_parquet_fits, explain_exhaustion
from asgrad._utils.system import check_memory
from asgrad._utils.text_io import MAX_LINES, CsvFile, name_key
from asgrad.errors import AsgradError, describe_error, short_repr

MAX_TABLE_COLUMNS = 20_000
MAX_TABLE_CELLS = 100_000_000
_MEMORY_PER_CELL = 64  # the text, the number, and its copies during preprocessing
_BATCH_CELLS = 1 << 18  # cells that are Python strings at the same time
_TOTAL = re.compile(r"(grand )?(totals?|sum|summe|gesamt):?", re.IGNORECASE)


class RawTable(NamedTuple):
    """The columns of a table as they are stored."""

    header: list[str]
    columns: list[pa.Array]
    categorical: frozenset[str] = frozenset()
    """Names of the columns whose type declares them as categories."""
    has_point: bool = True
    """Whether an ambiguous number such as 1.250 can be assumed to have a decimal point."""
    notes: tuple[str, ...] = ()


def read_columns(source: object, required: Sequence[str]) -> RawTable:
    """Read a CSV file, a Parquet file or a data frame.

    Parameters
    ----------
    source : Path or data frame
        A data frame of pandas, or a table that pyarrow can convert, such as one of Polars.
    required : sequence of str
        Column names, by which the header of a CSV file is found below any title.
    """
    if not isinstance(source, Path):
        return _read_frame(source)
    try:
        with open(source, "rb") as file:
            magic = file.read(4)
    except OSError as error:
        raise AsgradError(f"data: {source} cannot be read: {error.strerror}.") from error
    return _read_parquet(source) if magic == b"PAR1" else _read_csv(source, required)


def _check_size(source: object, n_rows: int, n_columns: int) -> None:
    """Raise if a table exceeds a limit or the available memory."""
    for count, limit, what in (
        (n_rows, MAX_LINES, "rows"),
        (n_columns, MAX_TABLE_COLUMNS, "columns"),
        (n_rows * n_columns, MAX_TABLE_CELLS, "cells"),
    ):
        if count > limit:
            raise AsgradError(
                f"data: {source} may have at most {limit:,} {what}, got {count:,}. Use a part of "
                "it, a LIBSVM file, or arrays in Python."
            )
    check_memory("data", f"reading {source}", _MEMORY_PER_CELL * n_rows * n_columns)


def _read_csv(path: Path, required: Sequence[str]) -> RawTable:
    """Read a CSV file as strings, without repeated headers, a row of totals or a footer."""
    wanted = set(map(name_key, required))

    def score(cells: list[str]) -> int:
        matches = wanted.intersection(map(name_key, cells)) if sum(map(bool, cells)) > 1 else ()
        return bool(matches) + (len(matches) == len(wanted) > 0)

    file = CsvFile("data", path, score)
    header = file.header
    _check_size(path, file.count_lines(), len(header))
    rows = ([cell.strip() for cell in row] for _, row in file.records())
    samples = (row for row in rows if row != header)
    chunks: list[list[pa.Array]] = [[] for _ in header]
    while batch := list(islice(samples, _BATCH_CELLS // len(header))):
        for column, cells in zip(chunks, zip(*batch, strict=True), strict=True):
            column.append(pa.array(cells, pa.string()))
    columns = [pa.chunked_array(column, pa.string()).combine_chunks() for column in chunks]
    notes: list[str] = []
    while len(notes) < 5 and (text := _get_footer(columns)):
        notes.append(f"the row {short_repr(text)} at the end of {path.name} is skipped")
        columns = [column[:-1] for column in columns]
    return RawTable(header, columns, has_point=file.separator == ",", notes=tuple(notes))


def _get_footer(columns: list[pa.Array]) -> str:
    """Return the text that opens the last row if that is a total or a remark, else ""."""
    if len(columns[0]) < 2:
        return ""
    filled = [(column, text) for column in columns if (text := column[-1].as_py())]
    column, text = filled[0]
    is_remark = len(filled) == 1 and len(columns) > 2 and any(map(str.isalpha, text))
    is_footer = (is_remark or _TOTAL.fullmatch(text)) and text not in column[:-1].to_pylist()
    return text if is_footer else ""


def _read_parquet(path: Path) -> RawTable:
    """Read a Parquet file. Its size is checked from the metadata, before decoding."""
    import pyarrow.parquet as pq

    try:
        schema = pq.read_schema(path)
        _check_size(path, pq.read_metadata(path).num_rows, len(schema))
        with explain_exhaustion():
            check_parquet_fits(path)
        # A long string that repeats is stored once, and must not be expanded.
        strings = [field.name for field in schema if field.type in (pa.string(), pa.large_string())]
        flat, notes = _find_flat(schema)
        with pq.ParquetFile(path, read_dictionary=strings) as file:
            table = file.read(columns=[schema.names[index] for index in flat])
    except (OSError, UnicodeError, pa.ArrowException) as error:
        raise AsgradError(
            f"data: {path} is not a readable Parquet file: {describe_error(error)}"
        ) from error
    columns = [column.combine_chunks() for column in table.columns]
    return RawTable(table.column_names, columns, _find_categorical(schema), notes=notes)


def _read_frame(frame: Any) -> RawTable:
    """Convert a data frame. The index of a pandas frame is ignored."""
    if hasattr(frame, "iloc"):
        _check_size("the data frame", *frame.shape)
        arrays = [_convert_series(frame.iloc[:, index]) for index in range(frame.shape[1])]
        table = pa.table(arrays, names=[str(name) for name in frame.columns])
    else:
        table = pa.table(frame)
        _check_size("the data frame", *table.shape)
    flat, notes = _find_flat(table.schema)
    table = table.select(flat)
    columns = [column.combine_chunks() for column in table.columns]
    return RawTable(table.column_names, columns, _find_categorical(table.schema), notes=notes)


def _convert_series(series: Any) -> pa.Array:
    """Return a pandas series as an Arrow array; one of mixed or unknown types becomes text."""
    with suppress(pa.ArrowException, TypeError, OverflowError):
        array = pa.array(series, from_pandas=True)
        value_type = array.type.value_type if pa.types.is_dictionary(array.type) else array.type
        if not isinstance(value_type, pa.BaseExtensionType):  # such as the intervals of pandas.cut
            return array
    return pa.array([str(value) for value in series], mask=series.isna().to_numpy(bool))


def _find_flat(schema: pa.Schema) -> tuple[list[int], tuple[str, ...]]:
    """Return the indices of the columns of numbers or text, and a message naming the others."""
    tests = (pa.types.is_nested, pa.types.is_binary, pa.types.is_large_binary)
    flat = [i for i, field in enumerate(schema) if not any(test(field.type) for test in tests)]
    others = [schema.names[i] for i in sorted(set(range(len(schema))).difference(flat))]
    return flat, (f"dropped lists and bytes: {short_repr(others)[1:-1]}",) if others else ()


def _find_categorical(schema: pa.Schema) -> frozenset[str]:
    """Return the names of the columns of a categorical type."""
    return frozenset(field.name for field in schema if pa.types.is_dictionary(field.type))
