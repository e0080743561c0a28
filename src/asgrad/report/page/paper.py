"""The experiment of a paper that a run may be: its verdicts, and the command that makes it."""

from __future__ import annotations

import csv
import tomllib
from dataclasses import dataclass
from pathlib import Path

from asgrad._runs.folder import SETTINGS, VERDICTS
from asgrad.errors import AsgradError, describe_error


@dataclass(frozen=True)
class PaperResults:
    """What `asgrad paper` wrote beside a comparison."""

    title: str
    command: str
    settings: str
    """The file as it stands."""
    verdicts: list[str]
    """How many claims hold, where there are several; then a sentence a claim."""

    @classmethod
    def of(cls, folder: Path | None) -> PaperResults | None:
        """Read them from a run's folder; None where there are none."""
        if folder is None or not (folder / VERDICTS).is_file():
            return None
        try:
            settings = (folder / SETTINGS).read_text(encoding="utf-8")
            said = tomllib.loads(settings)
            with open(folder / VERDICTS, encoding="utf-8", newline="") as file:
                rows = list(table := csv.DictReader(file, strict=True))
            if table.fieldnames is None or any(None in row.values() for row in rows):
                raise ValueError("a row is cut off")
            return cls(
                title=f"Experiment {said['experiment']} of {said['paper']}",
                command=said["command"],
                settings=settings,
                verdicts=_in_words(rows),
            )
        except (OSError, ValueError, KeyError, csv.Error) as error:
            raise AsgradError(
                f"run {folder} is damaged: {SETTINGS} or {VERDICTS}: {describe_error(error)}. The "
                "command that made the run writes both anew, without computing it again."
            ) from error


def _in_words(rows: list[dict[str, str]]) -> list[str]:
    """Return what became of the claims, first of all together."""
    each = [f"{row['verdict'].capitalize()}: {row['claim']} ({row['measured']})." for row in rows]
    held = sum(row["verdict"] == "holds" for row in rows)
    together = f"Of {len(rows)} claims {held or 'none'} hold{'s' * (held < 2)}."
    return [together, *each] if len(each) > 1 else each
