"""Reading of CSV, Excel and Parquet files and data frames into named Arrow columns."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple

import pyarrow as pa

from asgrad._utils.limits import check_parquet_fits, explain_exhaustion
from asgrad._utils.system import check_memory
from asgrad._utils.tables.cells import is_number
from asgrad._utils.tables.csv_file import CsvFile
from asgrad._utils.tables.header import SEPARATORS, is_data
from asgrad._utils.tables.names import name_key
from asgrad._utils.text_io import MAX_LINES
from asgrad.errors import AsgradError, describe_error, pluralize, short_repr
from asgrad.problems.datasets.table_options import TableOptions, is_position

MAX_TABLE_COLUMNS = 20_000
MAX_TABLE_CELLS = 100_000_000
_MEMORY_PER_CELL = 64  # the text, the number, and its copies during preprocessing
_BATCH_CELLS = 1 << 18  # cells that are Python strings at the same time
_PARQUET_SUFFIXES = {".parquet", ".pq"}
_TOTAL = re.compile(r"(grand )?(totals?|sum|summe|gesamt):?", re.IGNORECASE)


class RawTable(NamedTuple):
    """The columns of a table as they are stored."""

    header: list[str]
    columns: list[pa.Array]
    categorical: frozenset[str] = frozenset()
    """Names of the columns whose type declares them as categories."""
    notes: tuple[str, ...] = ()
    separator: str = ","
    """The separator of a CSV file. With a comma, 1.250 can be assumed to have a decimal point."""
    has_nulls: bool = True
    """Whether the format marks missing values itself, so that the text "NA" is a value."""
    has_header: bool = True
    stored_index: frozenset[str] = frozenset()
    """Names of the columns that the file's metadata declares as its index."""


def read_columns(source: object, required: Sequence[str], options: TableOptions) -> RawTable:
    """Read a CSV, Excel or Parquet file, a folder of Parquet files or a data frame.

    Parameters
    ----------
    source : Path or data frame
        A data frame of pandas, or a table that pyarrow can convert, such as one of Polars.
    required : sequence of str
        Column names, by which the header of a CSV file is found below any title.
    options : TableOptions
        The user's overrides.
    """
    if not isinstance(source, Path):
        return _read_frame(source)
    if source.is_dir():
        return _read_parquet_folder(source)
    try:
        with open(source, "rb") as file:
            magic = file.read(4)
    except OSError as error:
        raise AsgradError(f"data: {source} cannot be read: {error.strerror}.") from error
    return _read_parquet(source) if magic == b"PAR1" else _read_csv(source, required, options)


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


def _open_csv(path: Path, required: Sequence[str], options: TableOptions) -> tuple[CsvFile, bool]:
    """Return a CSV file, positioned at its first row of data, and whether it has a header."""
    wanted = {name_key(name) for name in required if options.legacy or not is_position(name)}

    def score(cells: list[str]) -> int:
        matches = wanted.intersection(map(name_key, cells)) if sum(map(bool, cells)) > 1 else ()
        return bool(matches) + (len(matches) == len(wanted) > 0)

    file = CsvFile("data", path, score)
    if options.header is not False and score(file.header):
        if options.header or options.legacy:
            return file, True
        # The required names may have been found among the values of a file without a header.
        sample = file.sample()
        found = [(i, name) for i, name in enumerate(file.header) if name_key(name) in wanted]
        are_values = (any(row[i] == name for row in sample) for i, name in found)
        if not (all(are_values) and is_data(file.header, sample)):
            return file, True
    file.begin_at_first_row()
    # A number such as 2023 that is no position must be the name of a column.
    is_named = any(
        name.isdecimal() and len(file.header) <= int(name)
        for name in filter(is_position, set(required) & set(file.header))
    )
    if options.header is None:
        if is_named or not is_data(file.header, file.sample()):
            return file, True
    elif options.header:
        return file, True
    file.number_columns()
    return file, False


def _describe_csv(file: CsvFile, name: str, *, has_header: bool) -> list[str]:
    """Return messages for the user on the layout that was detected in the file `name`."""
    notes = [f"{name}: {note}" for note in file.notes]
    if file.separator != ",":
        notes.append(f"the columns of {name} are separated by {SEPARATORS[file.separator]}")
    if file.n_skipped:
        notes.append(f"skipped {pluralize(file.n_skipped, 'line')} above the table in {name}")
    if not has_header:
        notes.append(f"{name} has no header; its columns are numbered from 0")
    elif any(map(is_number, file.header)):
        notes.append(f"the first row of {name} is read as the header, although it has numbers")
    return notes


def _read_csv(path: Path, required: Sequence[str], options: TableOptions) -> RawTable:
    """Read a CSV file as strings, without repeated headers, a row of totals or a footer."""
    file, has_header = _open_csv(path, required, options)
    header, notes = file.header, _describe_csv(file, path.name, has_header=has_header)
    _check_size(path, file.count_lines(), len(header))
    # A row of data may equal a header that consists of numbers.
    may_repeat = options.legacy or not all(map(is_number, filter(None, header)))

    def read_samples() -> Iterator[list[str]]:
        n_repeats = 0
        for _, record in file.records():
            if (row := [cell.strip() for cell in record]) == header and may_repeat:
                n_repeats += 1
            else:
                yield row
        if n_repeats:
            notes.append(f"skipped {pluralize(n_repeats, 'repeated header')} in {path.name}")

    samples = read_samples()
    chunks: list[list[pa.Array]] = [[] for _ in header]
    while batch := list(islice(samples, _BATCH_CELLS // len(header))):
        for column, cells in zip(chunks, zip(*batch, strict=True), strict=True):
            column.append(pa.array(cells, pa.string()))
    columns = [pa.chunked_array(column, pa.string()).combine_chunks() for column in chunks]
    for _ in range(5):
        if not (text := _get_footer(columns)):
            break
        notes.append(f"the row {short_repr(text)} at the end of {path.name} is skipped")
        columns = [column[:-1] for column in columns]
    return RawTable(
        header,
        columns,
        notes=tuple(notes),
        separator=file.separator,
        has_nulls=False,
        has_header=has_header,
    )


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
    categorical, index = _find_categorical(schema), _find_index(schema)
    return RawTable(table.column_names, columns, categorical, notes, stored_index=index)


def find_parquet_parts(folder: Path) -> list[Path]:
    """Return the Parquet files in a folder and its partitions, with part 2 before part 10."""
    paths = [*folder.glob("*"), *folder.glob("*=*/**/*")]
    parts = [
        path
        for path in paths
        if path.suffix.lower() in _PARQUET_SUFFIXES and path.is_file() and path.name[0] not in "._"
    ]
    return sorted(parts, key=lambda path: re.sub(r"\d+", lambda n: n[0].zfill(20), str(path)))


def _read_parquet_folder(folder: Path) -> RawTable:
    """Read the parts of one table. Subfolders named COLUMN=VALUE add a column."""
    import pyarrow.parquet as pq
    from pyarrow import dataset

    parts = find_parquet_parts(folder)
    words = set(re.findall("[a-z]+", " ".join(part.name.lower() for part in parts)))
    if "train" in words and words & {"test", "val", "valid", "validation"}:
        raise AsgradError(
            f"data: {folder} must hold the parts of one table, got training and test files. Give "
            "them separately, as the data and the test set."
        )
    try:
        schemas = [pq.read_schema(part) for part in parts]
        for part, schema in zip(parts, schemas, strict=True):
            if set(schema.names) - _find_index(schema) != set(schemas[0].names) - _find_index(
                schemas[0]
            ):
                raise AsgradError(
                    f"data: the files in {folder} must have the same columns, but {part.name} "
                    f"and {parts[0].name} differ. Give the path of one file."
                )
        metadata = [pq.read_metadata(part) for part in parts]
        _check_size(folder, sum(part.num_rows for part in metadata), len(schemas[0]))
        groups = (part.row_group(i) for part in metadata for i in range(part.num_row_groups))
        check_memory("data", f"reading {folder}", sum(group.total_byte_size for group in groups))
        layout = {"partitioning": "hive", "partition_base_dir": str(folder)}
        paths = list(map(str, parts))
        keys = [
            f for f in dataset.dataset(paths, **layout).schema if f.name not in schemas[0].names
        ]
        # A column may be null in one part, or integer in one and floating-point in another.
        schema = pa.unify_schemas([*schemas, pa.schema(keys)], promote_options="permissive")
        raw = _from_arrow(dataset.dataset(paths, schema, **layout).to_table())
    except (OSError, UnicodeError, pa.ArrowException) as error:
        raise AsgradError(
            f"data: {folder} is not a readable folder of Parquet files: {describe_error(error)}"
        ) from error
    note = f"read {pluralize(len(parts), 'Parquet file')} in {folder.name} as one table"
    index = frozenset().union(*map(_find_index, schemas))
    return raw._replace(notes=(note, *raw.notes), stored_index=index)


def _find_index(schema: pa.Schema) -> frozenset[str]:
    """Return the names of the columns that pandas wrote from the index of a data frame."""
    with suppress(ValueError, TypeError, KeyError):  # no metadata of pandas, or damaged metadata
        return frozenset(c for c in schema.pandas_metadata["index_columns"] if isinstance(c, str))
    return frozenset()


def _read_frame(frame: Any) -> RawTable:
    """Convert a data frame. The index of a pandas frame is ignored."""
    if hasattr(frame, "iloc"):
        _check_size("the data frame", *frame.shape)
        arrays = [_convert_series(frame.iloc[:, index]) for index in range(frame.shape[1])]
        table = pa.table(arrays, names=[str(name) for name in frame.columns])
    else:
        table = pa.table(frame)
        _check_size("the data frame", *table.shape)
    return _from_arrow(table)


def _from_arrow(table: pa.Table) -> RawTable:
    """Return the columns of numbers or text in an Arrow table."""
    index, (flat, notes) = _find_index(table.schema), _find_flat(table.schema)
    table = table.select(flat)
    columns = [column.combine_chunks() for column in table.columns]
    return RawTable(
        table.column_names, columns, _find_categorical(table.schema), notes, stored_index=index
    )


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
