"""The config.toml of a run: its format version, and paths that stay valid when the run moves."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import Any

from asgrad._compat.configs import VERSION_KEY, is_stored_v1
from asgrad._runs.folder import CONFIG, check_config
from asgrad._runs.paths import make_relative
from asgrad._runs.toml import read_toml
from asgrad.errors import AsgradError
from asgrad.trace.formats import CONFIG_FORMAT


def to_stored(settings: dict[str, Any], folder: str | Path) -> dict[str, Any]:
    """Return the contents of config.toml for a run with `settings` in `folder`."""
    return {**make_relative(settings, os.path.abspath(folder)), VERSION_KEY: CONFIG_FORMAT.version}


def check_stored_config(folder: Path, command: str) -> Path:
    """Return the path of config.toml in `folder`, after checking its version and its checksum.

    Version 1 has no checksum. `command` is "train" or "compare", and is used in the error's hint.
    """
    path, values = folder / CONFIG, {}
    with suppress(AsgradError):  # `check_config` reports it
        values = read_toml(path)
    CONFIG_FORMAT.reject_newer(path, values.get(VERSION_KEY))
    return path if is_stored_v1(values) else check_config(folder, command)
