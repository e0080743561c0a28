"""Finding how the run in a folder read its data tables, before its problem is built."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from asgrad._compat.configs import VERSION_KEY
from asgrad._runs.toml import read_toml
from asgrad._utils.tables.decisions import Readings
from asgrad.problems.fingerprint import CORRECTED_SAMPLING, get_stored_readings
from asgrad.trace.format_versions import peek_json

_FILES = "run.json", "checkpoints/step-*/checkpoint.json", "points/*/*/run.json"
_OLD_VERSIONS = range(2, 13)  # of the configurations up to release 0.12.0


def find_readings(folder: Path) -> Readings:
    """Return the decisions that a training run, comparison or sweep in `folder` has stored.

    The rules of releases that stored none are left out, because their configurations name them.
    """
    readings: Readings = {}
    for fingerprint in _list_fingerprints(folder):
        with suppress(AttributeError, TypeError, ValueError):  # loading the run reports damage
            readings |= get_stored_readings(fingerprint)
    return {key: decisions for key, decisions in readings.items() if "legacy" not in decisions}


def has_old_sampling(config: Path) -> bool:
    """Return True if a run that began before version 0.13.0 stored the configuration `config`."""
    version = read_toml(config).get(VERSION_KEY)
    are_old = (CORRECTED_SAMPLING not in each for each in _list_fingerprints(config.parent))
    return version in _OLD_VERSIONS or (version is not None and any(are_old))


def _list_fingerprints(folder: Path) -> Iterator[dict[str, str]]:
    for path in (path for pattern in _FILES for path in folder.glob(pattern)):
        stored = peek_json(path)
        with suppress(AttributeError):
            trained = stored.get("settings", stored).get("problem", {})
            found = trained, *stored.get("identity", {}).get("problems", {}).values()
            yield from (each for each in found if each and isinstance(each, dict))
