"""The data that report sections read, extracted from a comparison, training run or trace."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from asgrad._runs.compare_result import Cell, ComparisonResult, first_seeds
from asgrad._runs.stepsize_selection import MEASURES, Measure
from asgrad._runs.theory_inputs import TheoryInputs
from asgrad._runs.train_io import StoredTraining
from asgrad.engine.replay import Result, Status
from asgrad.engine.replay.plan import count_gradients
from asgrad.errors import AsgradError, pluralize
from asgrad.recipes import parse_recipe
from asgrad.report.labels import scenario_title, with_settings
from asgrad.report.page.activity import Activity, select_workers, summarize_activity
from asgrad.report.page.paper_results import PaperResults
from asgrad.report.styles import line_styles
from asgrad.theorems import Delays
from asgrad.theorems.formulas import AnyRun
from asgrad.trace import Trace
from asgrad.training import TrainingResult
from asgrad.training.stopping import StopReason

Run = ComparisonResult | StoredTraining | TrainingResult | Trace

_TOTAL_BINS = 1 << 18  # total time bins over all methods and selected workers
_JOBS = 9000  # jobs per window, summed over all methods


@dataclass(frozen=True)
class ScenarioCurves:
    """The convergence curves of one or more methods in one scenario."""

    title: str
    runs: Mapping[str, list[Result]]
    """One result per seed, by method."""
    stepsizes: Mapping[str, float]
    """The stepsize to show, by method."""
    measure: Measure
    """The default metric."""
    targets: list[float]
    """Target values of `measure`."""
    delays: Mapping[str, AnyRun]
    """Each method's input to its theorem: the worst delays over the seeds, or the first seed's
    trace. Empty for a comparison without theory inputs.
    """
    theory: TheoryInputs | None
    """The problem constants and worker speeds that bounds need; None if the run did not store them.
    """


@dataclass(frozen=True)
class ReportContext:
    """A run and the derived data that several sections share."""

    run: ComparisonResult | TrainingResult | Trace
    title: str
    curves: list[ScenarioCurves]
    activities: dict[str, Activity]
    """Worker activity of the first seed, by method."""
    styles: dict[str, dict[str, str]]
    """Plotly color and dash pattern by method, matching the PNG figures."""
    folder: Path | None
    """The run's folder, if it is saved."""
    paper: PaperResults | None
    """The paper reproduction that the run belongs to, if any."""
    recipes: Mapping[str, Any]
    """The recipe of each method: the object if the trace has it, otherwise its label."""

    @property
    def n_workers(self) -> int:
        """Total number of workers, including those not shown."""
        return next(iter(self.activities.values())).n_workers

    @property
    def worker_notes(self) -> list[str]:
        """A note for the reader if only the first scenario's workers are shown; else empty."""
        run = self.run
        if not isinstance(run, ComparisonResult) or len(run.traced) == len(run.panels):
            return []
        return [
            f"Only the workers of {run.panels[0].label} are shown; the other scenarios have "
            "different worker times."
        ]

    @classmethod
    def from_run(cls, run: Run, folder: Path | None) -> ReportContext:
        """Extract the curves, worker activity and styles of `run`, which `folder` may hold."""
        inputs: TheoryInputs | None = None
        if isinstance(run, StoredTraining):
            stored = run.metadata.get("grounds")
            inputs = TheoryInputs.from_dict(stored) if stored else None
            folder, run = run.folder, _to_training_result(run)
        traces: Iterable[tuple[str, Trace]]
        if isinstance(run, Trace):
            methods = [run.header.recipe]
            title, curves, traces = f"Trace of {methods[0]}", [], [(methods[0], run)]
        elif isinstance(run, TrainingResult):
            methods = [run.trace.header.recipe]
            title = f"Training with {methods[0]}"
            curves, traces = _training_curves(run, inputs), [(methods[0], run.trace)]
        else:
            methods = list(dict.fromkeys(cell.method for cell in run.cells))
            title = f"Comparison of {pluralize(len(methods), 'method')}"
            first = first_seeds(run.traces)
            curves = _comparison_curves(run)
            # Load the traces one at a time, because together they may not fit into memory.
            traces = ((method, run.traces[method, first[method]]) for method in methods)
        activities, recipes = _read_traces(traces, len(methods))
        styles = plotly_styles(methods)
        paper = PaperResults.read(folder)
        title = paper.title if paper else title
        return cls(run, title, curves, activities, styles, folder, paper, recipes)


def plotly_styles(methods: list[str]) -> dict[str, dict[str, str]]:
    """Return the Plotly color and dash pattern of each of `methods`."""
    return {name: _plotly_line(**style) for name, style in line_styles(methods).items()}


def _plotly_line(color: str, linestyle: Any) -> dict[str, str]:
    """Convert a Matplotlib line style to a Plotly one, with dash lengths in pixels."""
    dashes = {"--": (3.7, 1.6), ":": (1, 1.65)}.get(linestyle, linestyle[-1])
    dash = "solid" if linestyle == "-" else ",".join(f"{2 * length:g}px" for length in dashes)
    return {"color": color, "dash": dash}


def _read_traces(
    traces: Iterable[tuple[str, Trace]], n_traces: int
) -> tuple[dict[str, Activity], dict[str, Any]]:
    """Return the worker activity and the recipe of each method, from (method, trace) pairs.

    All methods show the same selection of workers.
    """
    activities, recipes = {}, {}
    workers: np.ndarray | None = None
    for method, trace in traces:
        recipes[method] = method if trace.recipe is None else trace.recipe
        workers = select_workers(trace) if workers is None else workers
        n_bins = int(_TOTAL_BINS / max(workers.size, 1) / n_traces)
        n_bins = min(max(1 << max(n_bins, 1).bit_length() - 1, 256), 8192)
        activities[method] = summarize_activity(trace, workers, n_bins, max(_JOBS // n_traces, 100))
    return activities, recipes


def _comparison_curves(run: ComparisonResult) -> list[ScenarioCurves]:
    """Return the curves of each scenario, without methods that diverged at every stepsize."""
    curves = []
    for scenario in run.panels:
        cells = [cell for cell in run.cells if cell.chosen and cell.panel == scenario.name]
        chosen = {cell.method: cell.stepsize for cell in cells}
        runs = {method: run.runs(scenario.name, method) for method in chosen}
        inputs = run.grounds.get(scenario.name)
        delays: dict[str, AnyRun] = {}
        if inputs:
            delays |= _worst_delays(cells, inputs.paces.size)
            delays |= _required_traces(run, delays) if scenario in run.traced else {}
        measure, targets = run.rule.judged, scenario.targets
        title = scenario_title(run, scenario)
        curves.append(ScenarioCurves(title, runs, chosen, measure, targets, delays, inputs))
    return curves


def _worst_delays(cells: list[Cell], n_workers: int) -> dict[str, Delays]:
    """Return each method's maximum delay, concurrency and wasted fraction over the seeds."""
    delays: dict[str, Delays] = {}
    for cell in cells:
        previous = delays.get(cell.method, Delays(n_workers, 0, 0))
        delays[cell.method] = Delays(
            n_workers,
            max(previous.tau_max, cell.tau_max),
            max(previous.tau_c, cell.tau_c),
            wasted_share=max(previous.wasted_share, cell.wasted),
        )
    return delays


def _required_traces(run: ComparisonResult, methods: Iterable[str]) -> dict[str, Trace]:
    """Return the first seed's trace for each of `methods` whose theorem needs a trace."""
    traces = {}
    for method, seed in run.traces:
        try:
            needs_trace = parse_recipe("report", method).method.asks_for_trace
        except AsgradError:  # a user-defined method cannot be rebuilt from its label
            continue
        if needs_trace and method in methods and method not in traces:
            traces[method] = run.traces[method, seed]
    return traces


def _to_training_result(run: StoredTraining) -> TrainingResult:
    """Rebuild the `TrainingResult` of a saved training run."""
    metrics = run.metrics
    measured: Any = {name: metrics[name] for name in MEASURES}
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


def _training_curves(run: TrainingResult, inputs: TheoryInputs | None) -> list[ScenarioCurves]:
    """Return the evaluations of a training run as curves with a single stepsize."""
    if not run.steps.size:
        return []
    result = Result(
        stepsizes=np.array([run.stepsize]),
        seeds=np.array([run.trace.header.seed]),
        status=[Status.FINISHED],
        steps=run.steps,
        times=run.times,
        gradients=count_gradients(run.trace, run.steps),
        models=np.zeros((0, 1)),
        **{name: getattr(run, name)[:, None] for name in MEASURES},
    )
    has_norm = not np.isnan(run.gradient_norm).all()
    measure = MEASURES["gradient_norm" if has_norm else "loss"]
    method = run.trace.header.recipe
    problem = run.settings["problem"]  # empty without checkpoints
    title = with_settings(str(problem.get("class", "Model")), problem)
    runs, stepsizes = {method: [result]}, {method: run.stepsize}
    return [ScenarioCurves(title, runs, stepsizes, measure, [], {method: run.trace}, inputs)]
