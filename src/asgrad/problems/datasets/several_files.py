"""Errors on data that is spread over several files."""

from __future__ import annotations

import glob
import os
import re
from collections.abc import Sequence
from pathlib import Path

from asgrad._base.tables.names import list_names
from asgrad.errors import ArgumentTypeError, AsgradError, short_repr
from asgrad.problems.datasets.stored_preparation import get_stored_preparation

JOINING_HINT = (
    "With one table per client, join the training tables into one, add a column that names the "
    "client, and give that column with --owner (owner= in Python)."
)
_HELD_OUT = {"test", "val", "valid", "validation"}


def reject_several_files(source: object) -> None:
    """Raise if `source` is a list of paths, or a pattern that matches some."""
    if isinstance(source, str | Path):
        pattern = os.path.expanduser(source)
        is_several = "*" in pattern and not os.path.exists(pattern) and bool(glob.glob(pattern))
    else:
        items = source if isinstance(source, list | tuple) else ()
        is_several = bool(items) and all(isinstance(item, str | Path) for item in items)
    if is_several:
        raise ArgumentTypeError(
            f"data: must be one file or folder, got {short_repr(source)}. {JOINING_HINT}"
        )


def find_parquet_parts(folder: Path) -> list[Path]:
    """Return the Parquet files of a table that is stored as a folder."""
    from asgrad._base.tables import typed_table  # imports pyarrow

    return typed_table.find_parquet_parts(folder)


def reject_test_files(folder: Path, files: Sequence[Path]) -> None:
    """Raise if only some of the training `files` are named as held out, except in a stored run."""
    paths = (Path(os.path.relpath(file, folder)).as_posix() for file in files)
    names = {re.sub("(?<=[a-z])(?=[A-Z])", "_", path).lower(): path for path in paths}
    held_out = [
        name
        for key, name in names.items()
        if _HELD_OUT.intersection(re.findall("[a-z]+", key))
        or ("test" in key and key.replace("test", "train") in names)
    ]
    if 0 < len(held_out) < len(names) and not get_stored_preparation():
        raise AsgradError(
            f"data: all files in {folder} would be trained on, including "
            f"{list_names(held_out, 3)}. Move such files to another folder, and give that with "
            "--test (test= in Python), or rename them."
        )
