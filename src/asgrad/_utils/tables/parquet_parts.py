"""The files of a Parquet table that is stored as a folder."""

from __future__ import annotations

import re
from pathlib import Path

_SUFFIXES = {".parquet", ".pq"}


def find_parquet_parts(folder: Path) -> list[Path]:
    """Return the Parquet files in a folder and its partitions, with part 2 before part 10."""
    paths = [*folder.glob("*"), *folder.glob("*=*/**/*")]
    parts = [
        path
        for path in paths
        if path.suffix.lower() in _SUFFIXES and path.is_file() and path.name[0] not in "._"
    ]
    return sorted(parts, key=lambda path: re.sub(r"\d+", lambda n: n[0].zfill(20), str(path)))
