"""A trace on disk: a folder of Parquet files, one a table, and a JSON header.

Any reader of Parquet opens the tables: pandas.read_parquet("trace/jobs.parquet").
"""

from __future__ import annotations

import dataclasses
import os
import sys
from pathlib import Path
from typing import Any

import numpy as np

from asgrad._utils.files import FolderKind, new_folder, read_json, write_with_fallback, write_json, write_table
from asgrad._utils.system import check_memory
from asgrad.errors import AsgradError, TraceError, check_path, describe_read_failure, short_repr
from asgrad.trace.header import MAY_SKIP, SCHEMA_VERSION, Header
from asgrad.trace.tables import (
    COLUMNS,
    OPTIONAL_TABLES,
    OPTIONAL_COLUMNS,
    Absences,
    Contributions,
    Jobs,
    Mixings,
    Tables,
    with_default_columns,
    stored_columns,
)
from asgrad.trace.validation import check

_HEADER = "header.json"
_LEFT_OUT = ("replayable", "own_models", "quantity", "gradients", "nodes", "names", "start")
"""Fields of the header that are written only where they say something else than usual."""


def write(
    tables: Tables, header: Header, path: str | Path, *, overwrite: bool, elsewhere: bool
) -> Path:
    """Write a trace to folder `path`, as `new_folder` does; return where it stands."""
    check_path("trace", "path", path)
    target = Path(os.path.expanduser(path))
    if not elsewhere:
        return _write(tables, header, target, overwrite, elsewhere=False)
    return write_with_fallback(
        lambda place: _write(tables, header, place, overwrite, elsewhere=True), target, "trace"
    )


def _write(tables: Tables, header: Header, path: Path, overwrite: bool, elsewhere: bool) -> Path:
    """Write it to one folder."""
    try:
        with new_folder(path, TRACE, overwrite=overwrite, elsewhere=elsewhere) as folder:
            write_table(folder / _file("jobs"), stored_columns(tables.jobs))
            write_table(folder / _file("contributions"), tables.contributions._asdict())
            write_table(folder / _file("steps"), {"time": tables.step_times})
            for name in OPTIONAL_TABLES:
                table, is_needed = getattr(tables, name), name == "mixings" and header.own_models
                if table.worker.size or is_needed:
                    write_table(folder / _file(name), table._asdict())
            write_json(folder / _HEADER, {**_said(header), "may_skip": MAY_SKIP})
    except TraceError:
        raise
    except AsgradError as error:
        raise TraceError(str(error)) from error
    return folder.path


def read(path: str | Path) -> tuple[Tables, Header]:
    """Read the trace in folder `path` and check that it is whole and consistent."""
    check_path("trace", "path", path)
    folder = Path(os.path.expanduser(path))
    try:
        is_there = folder.exists()
    except OSError as error:  # a name that is too long, a folder that may not be looked into
        raise TraceError(f"no trace at {folder}: {error.strerror}.") from error
    if not is_there:
        raise TraceError(f"no trace at {folder}.")
    if not is_trace(folder):
        inside = [
            each.parent for depth in ("*", "*/*") for each in folder.glob(f"{depth}/{_HEADER}")
        ]
        hint = f"; it holds {len(inside)}, name one, such as {min(inside)}" if inside else ""
        raise TraceError(
            f"{folder} is not a trace: a trace is a folder that holds {_HEADER}{hint}."
        )
    header = _read_header(folder)
    needed = {"mixings"} if header.own_models else set()
    names = [
        name
        for name in COLUMNS
        if name not in OPTIONAL_TABLES or name in needed or (folder / _file(name)).exists()
    ]
    found = {name: _read_table(folder, name) for name in names}
    tables = Tables(
        jobs=with_default_columns(Jobs(**found["jobs"])),
        contributions=Contributions(**found["contributions"]),
        step_times=found["steps"]["time"],
        absences=Absences(**found.get("absences", {})),
        mixings=Mixings(**found.get("mixings", {})),
    )
    check(tables, header.n_workers, f"trace {folder} is damaged")
    return tables, header


def _said(header: Header) -> dict[str, Any]:
    """Return the fields to write: an older reader refuses one that it does not know, so that what
    is so by default is left out."""
    said = dataclasses.asdict(header)
    usual = dataclasses.asdict(Header("", "", 1, 0, 0.0, ""))
    return {name: v for name, v in said.items() if name not in _LEFT_OUT or v != usual[name]}


def is_trace(folder: Path) -> bool:
    """Say whether a path holds a trace."""
    return folder.is_dir() and (folder / _HEADER).is_file()


def _may_replace(folder: Path) -> bool:
    """Say whether a path holds a trace that stands by itself, not in a run."""
    return is_trace(folder) and not (folder.parent / "run.json").exists()


def _file(name: str) -> str:
    """Return the name of a table's file."""
    return f"{name}.parquet"


TRACE = FolderKind("trace", _may_replace, (_HEADER, *map(_file, COLUMNS)))


def _read_header(folder: Path) -> Header:
    """Read and check the header."""
    try:
        said = read_json(folder / _HEADER, bare=True)
    except RecursionError as error:
        raise TraceError(f"trace {folder} is damaged: {_HEADER} is nested too deeply.") from error
    except (OSError, ValueError) as error:
        reason = str(error).splitlines()[0] if str(error) else type(error).__name__
        raise TraceError(f"trace {folder} {describe_read_failure(error)}: {_HEADER}: {reason}.") from error
    damaged = f"trace {folder} is damaged: {_HEADER}"
    if not isinstance(said, dict):
        raise TraceError(f"{damaged} must hold a table, {{...}}, got {short_repr(said)}.")
    optional = {"versions", "recipe", "bound", *_LEFT_OUT}
    names = {field.name for field in dataclasses.fields(Header)}
    skipped = said.pop("may_skip", [])
    if not (isinstance(skipped, list) and all(isinstance(name, str) for name in skipped)):
        raise TraceError(f"{damaged}: may_skip must be a list of texts, got {short_repr(skipped)}.")
    version = said.get("schema_version")
    if "schema_version" in said and (type(version) is not int or version != SCHEMA_VERSION):
        raise TraceError(
            f"trace {folder} has schema version {short_repr(version)}; "
            f"this asgrad reads version {SCHEMA_VERSION}."
        )
    if lacking := sorted(names - said.keys() - optional):
        raise TraceError(f"{damaged} lacks {', '.join(lacking)}.")
    if foreign := sorted(said.keys() - names - set(skipped)):
        raise TraceError(
            f"{damaged} has an entry {short_repr(foreign[0])} that this asgrad does not know; it may "
            "change what the trace means."
        )
    header = Header(**{name: value for name, value in said.items() if name in names})
    _check_header(header, folder)
    return header


def _check_header(header: Header, folder: Path) -> None:
    """Refuse a header with a value of the wrong kind or out of range."""
    texts = (header.method, header.times, header.stopped_by, header.recipe)
    rules = {
        "n_workers must be an integer >= 1": _is_whole(header.n_workers, 1),
        "seed must be an integer >= 0": _is_whole(header.seed, 0),
        "end_time must be finite and >= 0": _is_number(header.end_time) and header.end_time >= 0,
        "method, recipe, times and stopped_by must be texts": all(
            isinstance(t, str) for t in texts
        ),
        "replayable must be true or false": isinstance(header.replayable, bool),
        "own_models must be true or false": isinstance(header.own_models, bool),
        'quantity must be "gradient" or "delta"': header.quantity in ("gradient", "delta"),
        'gradients must be "recomputed", "stored" or "not kept"': header.gradients
        in ("recomputed", "stored", "not kept"),
        "start must be a text": isinstance(header.start, str),
        "nodes must be a list": isinstance(header.nodes, list),
        "names must be texts, one for each worker or none": isinstance(header.names, list)
        and len(header.names) in (0, header.n_workers)
        and all(isinstance(name, str) for name in header.names),
        "versions must be a table of texts": isinstance(header.versions, dict)
        and all(isinstance(text, str) for text in header.versions.values()),
        "bound must be a table of finite numbers": isinstance(header.bound, dict)
        and all(_is_number(number) for number in header.bound.values()),
    }
    for rule, holds in rules.items():
        if not holds:
            raise TraceError(f"trace {folder} is damaged: {_HEADER}: {rule}.")
    try:
        check_memory(f"trace {folder}", f"{header.n_workers} workers", 100 * header.n_workers)
    except AsgradError as error:  # a summary has numbers for each
        raise TraceError(str(error)) from error


def _is_whole(value: object, minimum: int) -> bool:
    """Say whether a value is an integer in [minimum, 2^62]."""
    return isinstance(value, int) and not isinstance(value, bool) and minimum <= value <= 2**62


def _is_number(value: object) -> bool:
    """Say whether a value is a finite number."""
    if isinstance(value, bool) or not isinstance(value, int | float):
        return False
    return abs(value) <= sys.float_info.max


def _read_table(folder: Path, name: str) -> dict[str, np.ndarray]:
    """Read one table and check its columns."""
    import pyarrow as pa
    import pyarrow.parquet as pq

    file = _file(name)
    if not (folder / file).is_file():
        raise TraceError(f"trace {folder} is damaged: {file} is missing.")
    wanted = dict(COLUMNS[name])
    try:
        table = pq.read_table(folder / file, page_checksum_verification=True)
        found = {c.name: str(c.type).replace("double", "float64") for c in table.schema}
    except (OSError, ValueError, OverflowError, pa.ArrowException) as error:
        reason = str(error).splitlines()[0] if str(error) else type(error).__name__
        raise TraceError(f"trace {folder} {describe_read_failure(error)}: {file}: {reason}") from error
    optional = {column: kind for column, (kind, _) in OPTIONAL_COLUMNS.get(name, {}).items()}
    wanted |= {column: kind for column, kind in optional.items() if column in found}
    if found != wanted:
        wrong = {name: kind for name, kind in found.items() if wanted.get(name) != kind}
        has = f"has columns {short_repr(wrong)}" if wrong else "lacks columns"
        raise TraceError(f"trace {folder}: {file} {has}, expected {wanted}.")
    if any(column.null_count for column in table.columns):
        raise TraceError(f"trace {folder} is damaged: {file} has empty cells.")
    return {column: table[column].to_numpy().astype(dtype) for column, dtype in wanted.items()}
