"""The settings.toml of a paper run: writing it, and continuing a run with its settings."""

from __future__ import annotations

import tomllib
from collections.abc import Collection, Mapping
from dataclasses import asdict, fields, replace
from pathlib import Path
from typing import Any

from asgrad._base.limits import MAX_CONFIG_BYTES, read_limited
from asgrad._base.migrations.papers import complete_settings
from asgrad._base.shell import quoted
from asgrad._base.specs import format_value, label
from asgrad._runs.folder import PIECES, SETTINGS, unfinished_path
from asgrad._runs.toml import to_toml
from asgrad.errors import AsgradError, describe_error
from asgrad.experiments.comparison.storage.files import is_unfinished_comparison
from asgrad.experiments.papers.experiment import Experiment

_DESCRIPTIVE = ("experiment", "paper", "command")
"""The keys that do not affect the results of an experiment."""
_NEW_FOLDER = "choose another folder with --out, or discard the run with --overwrite"


def format_settings(experiment: Experiment, data: str | None) -> str:
    """Return an experiment's settings as TOML."""
    used = {"data": data or experiment.stand_in} if experiment.data else {}
    command = f"asgrad paper {quoted(label(experiment))}"
    about = {
        "experiment": experiment.name,
        "paper": experiment.reference,
        "command": f"{command} --data {quoted(data)}" if data else command,
    }
    return to_toml({**about, **used, **asdict(experiment)})


def find_settings(folder: Path) -> Path:
    """Return where the run in `folder` keeps its settings; the file may not exist."""
    working = unfinished_path(folder)
    return working / PIECES / SETTINGS if is_unfinished_comparison(working) else folder / SETTINGS


def read_settings(path: Path) -> dict[str, Any]:
    """Read a settings file."""
    try:
        settings = tomllib.loads(read_limited(path, MAX_CONFIG_BYTES).decode())
        if not isinstance(settings.get("experiment"), str):
            raise ValueError("it names no experiment")
    except (OSError, ValueError) as error:
        raise AsgradError(
            f"run {path.parent} is damaged: {SETTINGS}: {describe_error(error)}. Replace the run "
            "with --overwrite."
        ) from error
    return complete_settings(settings["experiment"], settings)


def adopt_settings[E: Experiment](
    experiment: E, stored: Mapping[str, Any], given: Collection[str] = ()
) -> tuple[E, list[str]]:
    """Return `experiment` with the `stored` value of each setting that is not `given`.

    Also return the settings that this changes, as "name=value".
    """
    names = [field.name for field in fields(experiment)]
    values = {name: stored[name] for name in names if name in stored and name not in given}
    adopted = replace(experiment, **values)
    changed = [name for name in names if getattr(adopted, name) != getattr(experiment, name)]
    return adopted, [_describe(name, stored[name]) for name in changed]


def check_same_settings(experiment: Experiment, settings: str, folder: Path) -> None:
    """Raise, with the reason, if the runs in `folder` cannot continue under the TOML `settings`."""
    stored = read_settings(folder / SETTINGS)
    current = tomllib.loads(settings)
    if stored["experiment"] != experiment.name:
        raise AsgradError(
            f"reproduce: {folder} holds a run of {stored['experiment']!r}, got "
            f"{experiment.name!r}; {_NEW_FOLDER}."
        )
    if unshared := (stored.keys() ^ current.keys()) - set(_DESCRIPTIVE):
        raise AsgradError(
            f"reproduce: cannot continue {folder}, which another release began: only one of the "
            f"two versions of {experiment.name} has the setting {min(unshared)}; {_NEW_FOLDER}."
        )
    if names := [n for n in current if n not in _DESCRIPTIVE and stored[n] != current[n]]:
        old = ", ".join(_describe(name, stored[name]) for name in names)
        new = ", ".join(_describe(name, current[name]) for name in names)
        raise AsgradError(
            f"reproduce: {folder} contains runs with different settings: {old}, got {new}. To "
            f"continue it, omit {' and '.join(names)}; otherwise {_NEW_FOLDER}."
        )


def _describe(name: str, value: Any) -> str:
    """Return a setting as it is written on the command line."""
    return f"{name}={format_value(tuple(value) if isinstance(value, list) else value)}"
