"""The verdicts and settings of a paper reproduction, read for its report."""

from __future__ import annotations

import csv
import io
import re
import tomllib
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from asgrad._base.limits import MAX_CONFIG_BYTES, read_limited
from asgrad._base.shell import quoted
from asgrad._base.specs import format_value
from asgrad._runs.folder import SETTINGS, VERDICTS
from asgrad.errors import AsgradError, describe_error


@dataclass(frozen=True)
class PaperResults:
    """The verdicts, settings and command of a paper reproduction, as shown in its HTML report."""

    title: str
    command: str
    settings: str
    """Contents of the settings file."""
    verdicts: list[str]
    """One sentence per claim, preceded by a count if there are several claims."""

    @classmethod
    def read(cls, folder: Path | None) -> PaperResults | None:
        """Read the results from a run's folder; return None if it is not a paper reproduction."""
        if folder is None or not (folder / VERDICTS).is_file():
            return None
        try:
            settings = read_limited(folder / SETTINGS, MAX_CONFIG_BYTES).decode()
            spec = tomllib.loads(settings)
            verdicts = read_limited(folder / VERDICTS, MAX_CONFIG_BYTES).decode()
            rows = list(table := csv.DictReader(io.StringIO(verdicts, newline=""), strict=True))
            if table.fieldnames is None or any(None in row.values() for row in rows):
                raise ValueError("a row is truncated")
            return cls(
                title=f"Experiment {spec['experiment']} of {spec['paper']}",
                command=_build_command(spec),
                settings=settings,
                verdicts=_format_verdicts(rows),
            )
        except (OSError, ValueError, KeyError, csv.Error) as error:
            raise AsgradError(
                f"run {folder} is damaged: {SETTINGS} or {VERDICTS}: {describe_error(error)}. "
                "Repeat the command that created the run; it rewrites both files without "
                "recomputing."
            ) from error


def _build_command(settings: dict[str, Any]) -> str:
    """Return the command that runs the experiment with these settings.

    The stored "command" is ignored: the folder may come from someone else, and readers paste the
    result into a shell.
    """
    name = str(settings["experiment"])
    if not re.fullmatch(r"\w[\w.-]*", name):
        raise ValueError(f"{name!r} is not the name of an experiment")
    parameters = ",".join(
        f"{key}={format_value(tuple(value) if isinstance(value, list) else value)}"
        for key, value in settings.items()
        if key not in ("experiment", "paper", "command", "data")
    )
    command = f"asgrad paper {quoted(f'{name}:{parameters}' if parameters else name)}"
    return f"{command} --data {quoted(settings['data'])}" if "data" in settings else command


def _format_verdicts(rows: list[dict[str, str]]) -> list[str]:
    """Return one sentence per claim, preceded by a count if there are several."""
    claims = []
    data = ""
    for row in rows:
        data = f", on {row['substitute']}" if row.get("substitute") else ""
        claims.append(f"{row['verdict'].capitalize()}{data}: {row['claim']} ({row['measured']}).")
    # Runs saved by earlier releases have no source, and some say "holds" for "reproduced".
    statuses = [row["verdict"] for row in rows if row.get("source") != "ours"]
    n_reproduced = sum(status in ("holds", "reproduced") for status in statuses)
    count = f"Claims reproduced: {n_reproduced} of {len(statuses)}{data}."
    return [count, *claims] if len(statuses) > 1 else claims
