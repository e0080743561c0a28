"""The entry to the table reader. It imports pyarrow, so callers import it when they need it."""

from __future__ import annotations

import os
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from asgrad._utils.tables.decisions import Decisions
from asgrad._utils.tables.grid import Grid
from asgrad._utils.tables.header import Fits
from asgrad._utils.tables.names import is_position, name_key
from asgrad._utils.tables.text_table import read_text_table
from asgrad._utils.tables.typed_table import read_typed_table


def read_grid(grid: Grid, source: Any, fits: Fits, stored: Decisions, **options: Any) -> Grid:
    """Fill an empty `grid` from a file, a folder of Parquet files or a data frame, and return it.

    The other arguments are those of `read_text_table`.
    """
    if not isinstance(source, str | Path):
        read_typed_table(grid, source)
    elif _is_parquet(path := Path(os.path.expanduser(source))):
        read_typed_table(grid, path)
    else:
        read_text_table(grid, source, fits, stored, **options)
    return grid


def has_names(names: Iterable[str]) -> Fits:
    """Return the test for a header with `names`. A number is a name if it can be no position."""
    keys = {name_key(name): int(name) if is_position(name) else None for name in names}

    def fits(row: list[str]) -> bool:
        wanted = {key for key, place in keys.items() if place is None or place >= len(row) > 1}
        return bool(wanted) and wanted <= set(map(name_key, row))

    return fits


def _is_parquet(path: Path) -> bool:
    """Return True for a Parquet file, and for a folder, which may hold its parts."""
    try:
        with open(path, "rb") as file:
            return file.read(4) == b"PAR1"
    except (OSError, ValueError):  # reading it as text reports the error
        return os.path.isdir(path)
