"""The HTML report of any result or run folder."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy as np

from asgrad import theory
from asgrad._base.atomic_folders import REPORT_FILE
from asgrad._display.page.context import ReportContext
from asgrad._display.page.document import render_page, write_report, write_report_if_available
from asgrad._display.page.training import trace_context, training_context
from asgrad._run_kinds import find_reader, load_run
from asgrad.engine.replay.metrics import METRICS
from asgrad.errors import ArgumentTypeError, AsgradError, check_flag, check_path, short_repr
from asgrad.experiments.comparison.result import Comparison
from asgrad.experiments.comparison.views.page import comparison_context
from asgrad.experiments.sweeps.result import Sweep
from asgrad.experiments.sweeps.views.page import render_sweep_page
from asgrad.problems.fingerprint import difference, fingerprint
from asgrad.problems.rereading import match_fingerprint
from asgrad.serving.server.page import with_goodput
from asgrad.serving.server.run_folder import SERVED
from asgrad.theory.bound_inputs import TheoryInputs
from asgrad.trace import Trace
from asgrad.training import TrainingResult
from asgrad.training.stopping import StopReason
from asgrad.training.stored_run import StoredTraining

Run = Comparison | StoredTraining | TrainingResult | Trace


def write_page(
    run: Run | Sweep | str | Path, path: str | Path | None = None, *, diagnose: bool = False
) -> Path:
    """Write a self-contained HTML report that works offline.

    Parameters
    ----------
    run : Comparison, Sweep, TrainingResult, Trace or path
        A result, or the folder of a finished comparison, sweep, training run or trace.
    path : path, optional
        The output file; by default report.html in the run's folder. An existing report is replaced,
        but any other file is never overwritten.
    diagnose : bool
        For the folder of a training run: also report what limits it. See `ag.theory.diagnose`.

    Returns
    -------
    Path
        The output file.

    Raises
    ------
    AsgradError
        If Plotly is not installed, the run does not exist, or the file cannot be written.
    """
    if path is not None:
        check_path("report", "path", path)
    check_flag("report", "diagnose", diagnose)
    if find_spec("plotly") is None:
        raise AsgradError('report: Plotly is not installed; run pip install "plotly>=7.3".')
    folder: Path | None = None
    result: Run | Sweep
    if isinstance(run, str | Path):
        folder = Path(run).expanduser()
        if folder.name in ("", ".."):  # the report needs the folder's name
            folder = folder.resolve()
        reader, stored = find_reader(folder, needs_trace=True), load_run(folder)
        if not isinstance(stored, Run | Sweep):
            raise AsgradError(f"report: {folder} holds a run without a report; use asgrad show.")
        result, target = stored, folder / REPORT_FILE if path is None else Path(path)
        if reader and reader.data_holders and path is None and target.is_file() and not diagnose:
            return target  # the run wrote it from more data than its trace contains
    elif isinstance(run, Run | Sweep):
        if path is None:
            raise AsgradError(
                "report: path is required if run is not a folder; pass path='report.html'."
            )
        result, target = run, Path(path)
    else:
        raise ArgumentTypeError(f"report: run must be a run or its folder, got {short_repr(run)}.")
    target = target.expanduser()
    if not diagnose:
        write_report(target, lambda: _render(result, folder))
    elif isinstance(result, StoredTraining):
        write_report(target, partial(_render_with_diagnosis, result))
    else:
        raise AsgradError(
            "report: --diagnose needs a folder written by asgrad train; for other runs, use asgrad "
            "certify or ag.theory.diagnose."
        )
    return target


def write_page_if_available(run: Run | Sweep, folder: Path) -> None:
    """Write report.html into the folder of a saved run, if Plotly is installed.

    Errors become warnings, so that a failed report does not fail the run.

    Parameters
    ----------
    run : Comparison, Sweep, TrainingResult or Trace
        The result to report.
    folder : Path
        The folder in which the run is saved.
    """
    write_report_if_available(folder, lambda: _render(run, folder))


def _render(run: Run | Sweep, folder: Path | None) -> str:
    """Return the report of `run`, which `folder` may hold."""
    if isinstance(run, Sweep):
        return render_sweep_page(run, folder)
    return render_page(make_context(run, folder))


def _render_with_diagnosis(run: StoredTraining) -> str:
    """Return the report of a training run, with what limits it in the summary."""
    problem = run.config.build_problem()
    match_fingerprint(problem, run.metadata["problem"])
    if text := difference(run.metadata["problem"], fingerprint(problem), is_training=True):
        raise AsgradError(f"report: {run.folder} was run with {text}; restore its data files.")
    diagnosis, context = (
        theory.diagnose(run.trace, problem, run.stepsize),
        make_context(run, run.folder),
    )
    replays = [f"Replays give the {diagnosis.describe_replays()}."] if diagnosis.without else []
    return render_page(replace(context, summary=[*context.summary, str(diagnosis), *replays]))


def make_context(run: Run, folder: Path | None) -> ReportContext:
    """Return what the report of `run` shows."""
    if isinstance(run, Comparison):
        return comparison_context(run, folder)
    if isinstance(run, StoredTraining):
        stored = run.metadata.get("grounds")
        inputs = TheoryInputs.from_dict(stored) if stored else None
        return training_context(_to_training_result(run), run.folder, inputs)
    context = (
        trace_context(run, folder) if isinstance(run, Trace) else training_context(run, folder)
    )
    return with_goodput(context, folder) if folder and SERVED.is_at(folder) else context


def _to_training_result(run: StoredTraining) -> TrainingResult:
    """Rebuild the `TrainingResult` of a saved training run."""
    metrics = run.metrics
    measured: Any = {name: metrics[name] for name in METRICS}
    return TrainingResult(
        trace=run.trace,
        model=run.model,
        status=StopReason(run.metadata["status"]),
        stepsize=run.stepsize,
        steps=metrics["step"].astype(np.int64),
        times=metrics["time"],
        **measured,
        settings={"problem": run.metadata["problem"]},
    )
