"""Reading what a stored training run used, before its problem is built."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from asgrad._base.files import checksum
from asgrad._base.migrations.used_settings import add_used_settings
from asgrad._base.tables.decisions import Readings
from asgrad._runs.config_reader import upgrade_config
from asgrad._runs.folder import CHECKPOINTS, METADATA
from asgrad._runs.toml import read_toml
from asgrad.problems.fingerprint import get_stored_readings
from asgrad.trace.format_versions import peek_json


def read_used_settings(path: Path) -> tuple[dict[str, Any], Readings]:
    """Return the settings of the run whose config.toml is `path`, and how it read its tables."""
    stored, saved = read_toml(path), _find_fingerprint(path.parent)
    values = add_used_settings(upgrade_config(path, stored), stored, saved)
    return values, get_stored_readings(saved)


def _find_fingerprint(folder: Path) -> dict[str, str]:
    """Return the fingerprint in run.json or in a checkpoint; {} if no intact file has one."""
    checkpoints = sorted((folder / CHECKPOINTS).glob("step-*/checkpoint.json"), reverse=True)
    for path in (folder / METADATA, *checkpoints):
        stored = peek_json(path)
        expected = stored.pop("checksum" if path.name == METADATA else "head_checksum", None)
        if expected == checksum(stored):  # loading the run reports damage
            return dict(stored.get("settings", stored).get("problem", {}))
    return {}
