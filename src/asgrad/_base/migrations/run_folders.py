"""Detecting the kind of a run folder that has no manifest.

Releases up to 5490280c wrote none. The file names are those of these releases and must not change.
"""

from __future__ import annotations

import json
from pathlib import Path

_MAX_BYTES = 64 << 20  # a longer run.json is cut off here and counts as unreadable


def detect_kind(folder: Path) -> str | None:
    """Return the name of the kind that the files in `folder` indicate, or None. Writes nothing."""

    def has(*names: str) -> bool:
        return all((folder / name).is_file() for name in names)

    if has("rounds.parquet", "config.toml"):
        return "elastic"
    if _stored_kind(folder) == "asgrad sweep":
        return "sweep"
    # Two independent signs, so that one damaged file does not hide a training run.
    if _stored_kind(folder) == "asgrad training" or (
        has("model.safetensors") and (folder / "trace").is_dir()
    ):
        return "training"
    if has("start.safetensors"):
        return "flower"
    return "comparison" if has("run.json", "results.parquet") else None


def _stored_kind(folder: Path) -> object:
    """Return the "kind" entry of run.json, or None if it cannot be read."""
    try:
        with (folder / "run.json").open("rb") as file:
            metadata = json.loads(file.read(_MAX_BYTES))
    except OSError, ValueError, RecursionError:
        return None
    return metadata.get("kind") if isinstance(metadata, dict) else None
