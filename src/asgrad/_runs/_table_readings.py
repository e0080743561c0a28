"""Finding how the run in a folder read its data tables, before its problem is built."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from asgrad._utils.tables.decisions import Readings
from asgrad.problems.fingerprint import get_stored_readings
from asgrad.trace.format_versions import peek_json

_FILES = "run.json", "checkpoints/step-*/checkpoint.json", "points/*/*/run.json"


def find_readings(folder: Path) -> Readings:
    """Return the decisions that a training run, comparison or sweep in `folder` has stored.

    The rules of releases that stored none are left out, because their configurations name them.
    """
    readings: Readings = {}
    for path in (path for pattern in _FILES for path in folder.glob(pattern)):
        stored = peek_json(path)
        with suppress(AttributeError, TypeError, ValueError):  # loading the run reports damage
            trained = stored.get("settings", stored).get("problem", {})
            for fingerprint in (trained, *stored.get("identity", {}).get("problems", {}).values()):
                readings |= get_stored_readings(fingerprint)
    return {key: decisions for key, decisions in readings.items() if "legacy" not in decisions}
