"""Reading of Parquet files and data frames into a `Grid`."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import Any

import pyarrow as pa

from asgrad._base.limits import check_parquet_fits, explain_exhaustion
from asgrad._base.system import check_memory
from asgrad._base.tables.column import Column
from asgrad._base.tables.grid import Grid
from asgrad._base.tables.names import order_key
from asgrad.errors import AsgradError, describe_error, pluralize, short_repr


def is_parquet(path: Path) -> bool:
    """Return True for a Parquet file, and for a folder, which may hold its parts."""
    with suppress(OSError, ValueError), open(path, "rb") as file:
        return file.read(4) == b"PAR1"
    return os.path.isdir(path)


def find_parquet_parts(folder: Path) -> list[Path]:
    """Return the Parquet files in a folder and its partitions, with part 2 before part 10."""
    paths = (p for p in (*folder.glob("*"), *folder.glob("*=*/**/*")) if p.name[0] not in "._")
    parts = [
        path for path in paths if path.suffix.lower() in (".parquet", ".pq") and path.is_file()
    ]
    return sorted(parts, key=lambda path: order_key(str(path)))


def read_typed_table(grid: Grid, source: Any) -> Grid:
    """Fill an empty `grid` with a Parquet file, a folder of them, or a data frame."""
    if not isinstance(source, Path):
        table = _convert_frame(grid, source)
        schemas = [table.schema]
    else:
        try:
            table, schemas = (_read_parts if source.is_dir() else _read_parquet)(grid, source)
        except (OSError, UnicodeError, pa.ArrowException) as error:
            kind = "folder of Parquet files" if source.is_dir() else "Parquet file"
            raise AsgradError(
                f"{grid.caller}: {source} is not a readable {kind}: {describe_error(error)}"
            ) from error
    if others := [field.name for field in schemas[0] if not _is_flat(field)]:
        grid.notes.append(f"dropped lists and bytes: {short_repr(others)[1:-1]}")
    categorical = frozenset().union(*map(_find_categorical, schemas))
    grid.stored_index = frozenset().union(*map(_find_index, schemas))
    for field, cells in zip(table.schema, table.columns, strict=True):
        if _is_flat(field):
            grid.header.append(field.name)
            grid.columns.append(Column(cells.combine_chunks(), field.name in categorical))
    grid.has_header = True
    return grid


def _read_parquet(grid: Grid, path: Path) -> tuple[pa.Table, list[pa.Schema]]:
    """Read a Parquet file. Its size is checked from the metadata, before decoding."""
    import pyarrow.parquet as pq

    schema = pq.read_schema(path)
    grid.check_size(pq.read_metadata(path).num_rows, len(schema))
    with explain_exhaustion():
        check_parquet_fits(path)
    with pq.ParquetFile(path, read_dictionary=_list_strings(schema)) as file:
        return file.read(columns=[field.name for field in schema if _is_flat(field)]), [schema]


def _read_parts(grid: Grid, folder: Path) -> tuple[pa.Table, list[pa.Schema]]:
    """Read the parts of one table. Subfolders named COLUMN=VALUE add a column."""
    import pyarrow.parquet as pq
    from pyarrow import dataset

    parts = find_parquet_parts(folder)
    schemas = [pq.read_schema(part) for part in parts]
    names = [set(schema.names) - _find_index(schema) for schema in schemas]
    if other := next((p for p, own in zip(parts, names, strict=True) if own != names[0]), None):
        grid.fail(
            f"the files must have the same columns, but {other.name} and {parts[0].name} differ. "
            "Give the path of one file"
        )
    metadata = [pq.read_metadata(part) for part in parts]
    grid.check_size(sum(part.num_rows for part in metadata), len(schemas[0]))
    groups = (part.row_group(i) for part in metadata for i in range(part.num_row_groups))
    check_memory(grid.caller, f"reading {folder}", sum(group.total_byte_size for group in groups))
    with explain_exhaustion():
        for part in parts:
            check_parquet_fits(part)
    paths, layout = [*map(str, parts)], {"partitioning": "hive", "partition_base_dir": str(folder)}
    keys = [f for f in dataset.dataset(paths, **layout).schema if f.name not in schemas[0].names]
    # A column may be null in one part, or integer in one and floating-point in another.
    schema = pa.unify_schemas([*schemas, pa.schema(keys)], promote_options="permissive")
    grid.notes.append(f"read {pluralize(len(parts), 'Parquet file')} as one table")
    strings = {name for each in schemas for name in _list_strings(each)}
    encoded = pa.dictionary(pa.int32(), pa.string())
    flat = [f.with_type(encoded) if f.name in strings else f for f in schema if _is_flat(f)]
    reader = dataset.ParquetFileFormat(dictionary_columns=strings)
    return dataset.dataset(paths, pa.schema(flat), reader, **layout).to_table(), schemas


def _list_strings(schema: pa.Schema) -> list[str]:
    """Return the columns of text. A long string that repeats is stored once, and must stay so."""
    return [field.name for field in schema if field.type in (pa.string(), pa.large_string())]


def _convert_frame(grid: Grid, frame: Any) -> pa.Table:
    """Convert a data frame. The index of a pandas frame is ignored."""
    grid.check_size(*frame.shape)
    if not hasattr(frame, "iloc"):
        return pa.table(frame)
    arrays = [_convert_series(frame.iloc[:, index]) for index in range(frame.shape[1])]
    return pa.table(arrays, names=[str(name) for name in frame.columns])


def _convert_series(series: Any) -> pa.Array:
    """Return a pandas series as an Arrow array; one of mixed or unknown types becomes text."""
    with suppress(pa.ArrowException, TypeError, OverflowError):
        cells = pa.array(series, from_pandas=True)
        value_type = cells.type.value_type if pa.types.is_dictionary(cells.type) else cells.type
        if not isinstance(value_type, pa.BaseExtensionType):  # such as the intervals of pandas.cut
            return cells
    return pa.array([str(value) for value in series], mask=series.isna().to_numpy(bool))


def _is_flat(field: pa.Field) -> bool:
    """Return False for a column of lists or bytes."""
    tests = pa.types.is_nested, pa.types.is_binary, pa.types.is_large_binary
    return not any(test(field.type) for test in tests)


def _find_index(schema: pa.Schema) -> frozenset[str]:
    """Return the names of the columns that pandas wrote from the index of a data frame."""
    with suppress(ValueError, TypeError, KeyError):  # no metadata of pandas, or damaged metadata
        return frozenset(c for c in schema.pandas_metadata["index_columns"] if isinstance(c, str))
    return frozenset()


def _find_categorical(schema: pa.Schema) -> set[str]:
    """Return the names of the categorical columns. Parquet keeps that type only for text."""
    names = {field.name for field in schema if pa.types.is_dictionary(field.type)}
    with suppress(ValueError, TypeError, KeyError):
        columns = schema.pandas_metadata["columns"]
        names |= {c["field_name"] for c in columns if c["pandas_type"] == "categorical"}
    return names
