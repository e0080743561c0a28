"""Resolving the file paths in a configuration to absolute paths."""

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
"""Configuration keys whose value may be a file path."""
MEASURED_TIMES = {"from-run": "run", "from-table": "path"}
"""Worker time models that read measurements from a file, and the parameter with its path."""
_PATH_PARAMETERS = {**MEASURED_TIMES, "availability": "path"}
"""The same, including conditions that read a file."""
_EDGES = r'\bedges:(edges=)?(?P<path>"[^"]*"|[^,+"]+)'
"""Matches an `edges:PATH` graph inside a recipe or graph string."""


def builtin_names(key: str) -> Collection[str]:
    """Return the built-in values of the configuration key `key`, which are not file paths."""
    from asgrad.problems.data import BUNDLED
    from asgrad.problems.initialization import STARTS

    return STARTS if key == "x0" else BUNDLED


def resolve_path(config: Path, key: str, value: Any) -> Any:
    """Return the absolute path that `value` of `key` names, relative to the file `config`.

    Built-in names and values that are not strings are returned unchanged.
    """
    if not isinstance(value, str) or value in builtin_names(key):
        return value
    path = Path(os.path.expanduser(value))
    resolved = os.path.abspath(config.parent / path)
    if path.is_absolute() or os.path.exists(resolved):
        return resolved
    if path.suffix or len(path.parts) > 1 or os.path.exists(path):
        rule = (
            f"paths in {config} are relative to its folder"
            if value.isprintable()
            else BACKSLASH_HINT
        )
        raise AsgradError(f"{key}: no file {short_repr(resolved)}; {rule}.")
    return value  # probably a misspelled built-in name, which is reported later


def resolve_times(spec: Any, folder: Path) -> Any:
    """Return the worker times string `spec` with its paths made absolute, relative to `folder`."""
    if not isinstance(spec, str):
        return spec
    return "+".join(_resolve_part(part, folder) for part in split(spec, r"\+(?![\d.])"))


def _resolve_part(spec: str, folder: Path) -> str:
    """Resolve the path in one "+"-separated part of a worker times string."""
    from asgrad import times

    name = spec.partition(":")[0].strip()
    if name not in catalogue(times):
        measured = spec.strip() and times.measured_at(folder / os.path.expanduser(spec.strip()))
        spec, name = (measured.label, measured.name) if measured else (spec, "")
    parameter = _PATH_PARAMETERS.get(name)
    if parameter is None:
        return spec
    part = build("worker times", times, spec.strip())
    resolved = os.path.abspath(folder / os.path.expanduser(str(getattr(part, parameter))))
    if not os.path.exists(resolved):
        return spec  # the missing file is reported when it is read
    return str(dataclasses.replace(part, **{parameter: resolved}).label)


def resolve_edges(spec: Any, folder: Path) -> Any:
    """Return the recipe or graph strings `spec` with edge files made absolute, relative to
    `folder`.
    """
    if isinstance(spec, list):
        return [resolve_edges(recipe, folder) for recipe in spec]

    def resolve(match: re.Match[str]) -> str:
        path = os.path.abspath(folder / os.path.expanduser(match["path"].strip('"')))
        return f"edges:{json.dumps(path)}" if os.path.isfile(path) else match[0]

    return re.sub(_EDGES, resolve, spec) if isinstance(spec, str) else spec
