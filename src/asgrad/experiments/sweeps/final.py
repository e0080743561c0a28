"""Repeating a finished sweep whose rules have been corrected; see `comparison/outdated.py`."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from asgrad._runs.folder import METADATA
from asgrad.experiments.comparison import outdated
from asgrad.experiments.comparison.running.edited_code import Edits
from asgrad.experiments.comparison.settings import ComparisonSettings
from asgrad.experiments.comparison.storage import files
from asgrad.experiments.sweeps.folder import POINTS, SWEEP, point_folder
from asgrad.experiments.sweeps.grid import Grid, Point
from asgrad.experiments.sweeps.result import Sweep


def is_final(folder: Path) -> bool:
    """Return True if `folder` holds a finished sweep with corrections at any point."""
    is_finished = SWEEP.is_at(folder) and SWEEP.read_metadata(folder)["complete"]
    return bool(is_finished and _list_corrections(folder))


def extend_grid(folder: Path, grid: Grid) -> Grid:
    """Return the union of `grid` and that of the sweep in `folder`."""
    stored = SWEEP.read_metadata(folder)
    return grid.extending(stored["vary"], stored["opaque"])


def repeat(
    folder: Path, grid: Grid, get_settings: Callable[[Point], ComparisonSettings], edits: Edits
) -> Sweep:
    """Return the final sweep in `folder`; raise if any point of `grid` asks for anything else."""
    stored, corrections = Sweep.load(folder), _list_corrections(folder)
    comparisons = {tuple(each.settings.values()): each.comparison for each in stored.points}
    for point in grid.points():
        with point.named_in_errors():
            comparison, change = comparisons.get(tuple(point.settings.values())), "it lacks a point"
            if comparison is not None:
                change = outdated.describe_change(
                    comparison, settings := get_settings(point), edits
                )
            if change:
                raise files.make_final_error("sweep", folder, corrections, change)
            outdated.check_code(point_folder(folder, point.settings), settings, edits)
    edits.reject_changes(folder, is_final=True)
    outdated.announce_stored("sweep", folder, corrections)
    return stored


def _list_corrections(folder: Path) -> list[str]:
    paths = sorted(folder.glob(f"{POINTS}/*/*/{METADATA}"))
    runs = (files.read_comparison_metadata(path.parent) for path in paths)
    return list(dict.fromkeys(text for run in runs for text in files.list_corrections(run)))
