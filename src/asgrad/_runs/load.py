"""Whatever stands in a folder that asgrad wrote."""

from __future__ import annotations

from pathlib import Path

from asgrad._runs.compare_folder import refuse_begun
from asgrad._runs.compare_io import is_run
from asgrad._runs.elastic_folder import refuse_schedules
from asgrad._runs.flower_folder import is_federation, trace_of_federation
from asgrad._runs.train_folder import TRACE, is_training, refuse_unfinished
from asgrad._runs.train_run import StoredTraining
from asgrad.errors import AsgradError
from asgrad.experiments.comparison.comparison import Comparison
from asgrad.trace import Trace
from asgrad.trace.parquet import is_trace


def load_anything(folder: Path) -> Comparison | StoredTraining | Trace:
    """Read a finished comparison or training, or a trace.

    Raises
    ------
    AsgradError
        If there is none, it was not finished, or it is damaged.
    """
    refuse_schedules(folder)
    if is_training(folder):
        return StoredTraining.load(folder)
    if is_federation(folder):
        return trace_of_federation(folder)
    for place in (folder, folder / TRACE):
        if is_trace(place):
            return Trace.load(place)
    if not is_run(folder):
        refuse_begun(folder)
        refuse_unfinished(folder)
        inside = [p.name for p in folder.glob("*") if is_run(p) or is_training(p) or is_trace(p)]
        if inside:
            raise AsgradError(
                f"{folder} is no run, but holds {len(inside)}: name one, such as "
                f"{folder / min(inside)}."
            )
    return Comparison.load(folder)
