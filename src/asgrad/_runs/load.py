"""Whatever stands in a folder that asgrad wrote."""

from __future__ import annotations

from pathlib import Path

from asgrad._runs.compare_folder import reject_unfinished_comparison
from asgrad._runs.compare_io import is_comparison
from asgrad._runs.elastic_folder import reject_elastic_run
from asgrad._runs.flower_folder import is_flower_run, load_flower_trace
from asgrad._runs.train_folder import TRACE, is_training, reject_unfinished_training
from asgrad._runs.train_run import StoredTraining
from asgrad.errors import AsgradError
from asgrad.experiments.comparison.comparison import Comparison
from asgrad.trace import Trace
from asgrad.trace.parquet import is_trace


def load_traced_run(folder: Path) -> Comparison | StoredTraining | Trace:
    """Read a finished comparison or training, or a trace.

    Raises
    ------
    AsgradError
        If there is none, it was not finished, or it is damaged.
    """
    reject_elastic_run(folder)
    if is_training(folder):
        return StoredTraining.load(folder)
    if is_flower_run(folder):
        return load_flower_trace(folder)
    for place in (folder, folder / TRACE):
        if is_trace(place):
            return Trace.load(place)
    if not is_comparison(folder):
        reject_unfinished_comparison(folder)
        reject_unfinished_training(folder)
        inside = [
            p.name for p in folder.glob("*") if is_comparison(p) or is_training(p) or is_trace(p)
        ]
        if inside:
            raise AsgradError(
                f"{folder} is no run, but holds {len(inside)}: name one, such as "
                f"{folder / min(inside)}."
            )
    return Comparison.load(folder)
