"""Loading a run folder of any kind."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from asgrad._runs.folder import MANIFEST, RunFolder, RunKind
from asgrad.elastic.run_folder import StoredElasticRuns, load_elastic_runs
from asgrad.errors import AsgradError
from asgrad.experiments.comparison.result import Comparison
from asgrad.experiments.comparison.storage.folder import reject_unfinished_comparison
from asgrad.experiments.sweeps.result import Sweep
from asgrad.flower.run_folder import load_flower_trace
from asgrad.serving.run_folder import load_served_trace
from asgrad.trace import Trace
from asgrad.trace.parquet import is_trace
from asgrad.training.run_folder import TRACE, reject_unfinished_training
from asgrad.training.stored_run import StoredTraining

Run = Comparison | StoredTraining | Trace | StoredElasticRuns | Sweep

_LOADERS: dict[RunKind, Callable[[Path], Run]] = {
    RunKind.COMPARISON: Comparison.load,
    RunKind.TRAINING: StoredTraining.load,
    RunKind.FLOWER: load_flower_trace,
    RunKind.ELASTIC: load_elastic_runs,
    RunKind.SWEEP: Sweep.load,
    RunKind.SERVED: load_served_trace,
}


def load_run(folder: Path) -> Run:
    """Load the finished run or the trace in `folder`, without changing any file.

    Returns
    -------
    Comparison, Sweep, StoredTraining, StoredElasticRuns or Trace
        A Flower run or a served run is returned as its trace.

    Raises
    ------
    AsgradError
        If there is no run, or it is unfinished, damaged or from a newer release.
    """
    if run := RunFolder.open(folder):
        return _LOADERS[run.kind](folder)
    for path in (folder, folder / TRACE):
        if is_trace(path):
            return Trace.load(path)
    reject_unfinished_comparison(folder)
    reject_unfinished_training(folder)
    inside = [
        p for p in folder.glob("*") if (p / MANIFEST).is_file() or RunFolder.open(p) or is_trace(p)
    ]
    if inside:
        raise AsgradError(
            f"{folder} is not a run, but contains {len(inside)}; choose one, such as {min(inside)}."
        )
    raise AsgradError(f"no asgrad run found at {folder}.")
