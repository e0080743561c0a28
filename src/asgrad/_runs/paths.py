"""The files that a configuration names, as they are found from anywhere."""

from __future__ import annotations

import dataclasses
import json
import os
import re
from collections.abc import Collection
from pathlib import Path
from typing import Any

from asgrad._runs.toml import BACKSLASH_HINT
from asgrad._utils.registry import build, catalogue, split
from asgrad.errors import AsgradError, short_repr

FILE_KEYS = ("data", "test", "x0")
"""The keys that take the path of a file."""
MEASURED_TIMES = {"from-run": "run", "from-table": "path"}
"""The worker times that are read from a file, and the parameter that names it."""
_READ = {**MEASURED_TIMES, "availability": "path"}
"""All that worker times and their conditions read from files."""
_EDGES = r'\bedges:(edges=)?(?P<path>"[^"]*"|[^,+"]+)'
"""Edges of a graph in a text, with what they are read from."""


def builtin_names(key: str) -> Collection[str]:
    """Return the names that a key takes which are no paths of files."""
    from asgrad.problems.data import BUNDLED
    from asgrad.problems.initialization import STARTS

    return STARTS if key == "x0" else BUNDLED


def resolve_path(config: Path, key: str, said: Any) -> Any:
    """Return the path of a file that a configuration names: relative to the folder it stands in."""
    if not isinstance(said, str) or said in builtin_names(key):
        return said
    path = Path(os.path.expanduser(said))
    found = os.path.abspath(config.parent / path)
    if path.is_absolute() or os.path.exists(found):
        return found
    if path.suffix or len(path.parts) > 1 or os.path.exists(path):
        rule = (
            f"paths in {config} are relative to its folder"
            if said.isprintable()
            else BACKSLASH_HINT
        )
        raise AsgradError(f"{key}: no file {short_repr(found)}; {rule}.")
    return said  # a misspelt name


def resolve_times(said: Any, folder: Path) -> Any:
    """Return worker times with the paths in them as they are found from anywhere."""
    if not isinstance(said, str):
        return said
    return "+".join(_whole_part(part, folder) for part in split(said, r"\+(?![\d.])"))


def _whole_part(said: str, folder: Path) -> str:
    """Return worker times, or a condition, with a path that is found from anywhere."""
    from asgrad import times

    name = said.partition(":")[0].strip()
    if name not in catalogue(times):
        measured = said.strip() and times.measured_at(folder / os.path.expanduser(said.strip()))
        said, name = (measured.label, measured.name) if measured else (said, "")
    parameter = _READ.get(name)
    if parameter is None:
        return said
    part = build("worker times", times, said.strip())
    found = os.path.abspath(folder / os.path.expanduser(str(getattr(part, parameter))))
    if not os.path.exists(found):
        return said  # it is refused where it is read
    return str(dataclasses.replace(part, **{parameter: found}).label)


def resolve_edges(said: Any, folder: Path) -> Any:
    """Return recipes, or a graph, with files of edges as they are found from anywhere."""
    if isinstance(said, list):
        return [resolve_edges(recipe, folder) for recipe in said]

    def whole(found: re.Match[str]) -> str:
        path = os.path.abspath(folder / os.path.expanduser(found["path"].strip('"')))
        return f"edges:{json.dumps(path)}" if os.path.isfile(path) else found[0]

    return re.sub(_EDGES, whole, said) if isinstance(said, str) else said
