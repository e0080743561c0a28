"""What a page is about, in the form in which its sections take it."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from asgrad._runs.results import Cell, first_seeds
from asgrad._runs.selection import MEASURES, Measure
from asgrad._runs.theory_inputs import TheoryInputs
from asgrad._runs.train_run import StoredTraining
from asgrad.engine.replay import Result, Status
from asgrad.engine.replay.plan import count_gradients
from asgrad.errors import AsgradError, pluralize
from asgrad.experiments import Comparison
from asgrad.recipes import parse_recipe
from asgrad.report.figures import line_styles
from asgrad.report.page.activity import Activity, summarize_activity, select_workers
from asgrad.report.page.paper import PaperResults
from asgrad.theorems import Delays
from asgrad.theorems.formulas import AnyRun
from asgrad.trace import Trace
from asgrad.training import TrainingResult
from asgrad.training.stopping import StopReason

Run = Comparison | StoredTraining | TrainingResult | Trace

_SPANS = 1 << 18  # over all methods and workers, whose shares are shown
_JOBS = 9000  # in each window, over all methods


@dataclass(frozen=True)
class ScenarioCurves:
    """The runs of one or several methods on one problem."""

    title: str
    runs: Mapping[str, list[Result]]
    """By method, a seed each."""
    stepsizes: Mapping[str, float]
    """The lane that is shown."""
    measure: Measure
    """What is looked at first."""
    targets: list[float]
    """Of that measure."""
    delays: Mapping[str, AnyRun]
    """By method, what its theorem asks of a run: the longest delays of its seeds, or the trace of
    one of them; empty where `grounds` are not known."""
    grounds: TheoryInputs | None
    """What theory must know; None where it does not stand in the run."""


@dataclass(frozen=True)
class ReportContext:
    """A run and what several sections need of it."""

    run: Comparison | TrainingResult | Trace
    title: str
    curves: list[ScenarioCurves]
    activities: dict[str, Activity]
    """By method, of its first seed."""
    styles: dict[str, dict[str, str]]
    """Method → colour and dash, as the figures have them."""
    folder: Path | None
    """Where the run stands, if it does."""
    paper: PaperResults | None
    """The experiment that the run is, if it is one."""
    recipes: Mapping[str, Any]
    """By method, what `parse_recipe` takes: a text, or where the trace knows it the recipe itself."""

    @property
    def n_workers(self) -> int:
        """How many workers there were, shown or not."""
        return next(iter(self.activities.values())).n_workers

    @property
    def worker_notes(self) -> list[str]:
        """What is to be said where only the workers of the first of several problems are shown."""
        if not isinstance(self.run, Comparison) or len(self.run.traced) == len(self.run.panels):
            return []
        return [f"These are the workers of {self.run.panels[0].name}; others take other times."]

    @classmethod
    def of(cls, run: Run, folder: Path | None) -> ReportContext:
        """Read all that is shown off a run; `folder` is where it stands, if it does."""
        grounds: TheoryInputs | None = None
        if isinstance(run, StoredTraining):
            said = run.facts.get("grounds")
            grounds = TheoryInputs.read(said) if said else None
            folder, run = run.folder, _as_it_was(run)
        traces: Iterable[tuple[str, Trace]]
        if isinstance(run, Trace):
            methods = [run.header.recipe]
            title, curves, traces = f"Trace of {methods[0]}", [], [(methods[0], run)]
        elif isinstance(run, TrainingResult):
            methods = [run.trace.header.recipe]
            title = f"Training with {methods[0]}"
            curves, traces = _curves_of_training(run, grounds), [(methods[0], run.trace)]
        else:
            methods = list(dict.fromkeys(cell.method for cell in run.cells))
            title = f"Comparison of {pluralize(len(methods), 'method')}"
            first = first_seeds(run.traces)
            curves = _curves_of_comparison(run)
            # One after the other: together they may not fit into memory.
            traces = ((method, run.traces[method, first[method]]) for method in methods)
        recipes: dict[str, Any] = {}
        activities = _activities(_noted(traces, recipes), len(methods))
        styles = {name: _line(**style) for name, style in line_styles(methods).items()}
        paper = PaperResults.of(folder)
        title = paper.title if paper else title
        return cls(run, title, curves, activities, styles, folder, paper, recipes)


def _noted(
    traces: Iterable[tuple[str, Trace]], recipes: dict[str, Any]
) -> Iterator[tuple[str, Trace]]:
    """Go through traces, and note the recipe of each."""
    for method, trace in traces:
        recipes[method] = method if trace.recipe is None else trace.recipe
        yield method, trace


def _line(color: str, linestyle: Any) -> dict[str, str]:
    """Return a line of the figures as Plotly takes it: dashes in pixels."""
    dashes = {"--": (3.7, 1.6), ":": (1, 1.65)}.get(linestyle, linestyle[-1])
    dash = "solid" if linestyle == "-" else ",".join(f"{2 * length:g}px" for length in dashes)
    return {"color": color, "dash": dash}


def _activities(traces: Iterable[tuple[str, Trace]], n_traces: int) -> dict[str, Activity]:
    """Return what the workers did by method; all methods show the same workers."""
    found: dict[str, Activity] = {}
    workers: np.ndarray | None = None
    for method, trace in traces:
        workers = select_workers(trace) if workers is None else workers
        n_spans = int(_SPANS / max(workers.size, 1) / n_traces)
        n_spans = min(max(1 << max(n_spans, 1).bit_length() - 1, 256), 8192)
        found[method] = summarize_activity(trace, workers, n_spans, max(_JOBS // n_traces, 100))
    return found


def _curves_of_comparison(run: Comparison) -> list[ScenarioCurves]:
    """Return a panel each, with the methods that have a best stepsize."""
    found = []
    for panel in run.panels:
        cells = [cell for cell in run.cells if cell.chosen and cell.panel == panel.name]
        chosen = {cell.method: cell.stepsize for cell in cells}
        runs = {method: run.runs(panel.name, method) for method in chosen}
        grounds = run.grounds.get(panel.name)
        delays: dict[str, AnyRun] = {}
        if grounds:
            delays |= _longest(cells, grounds.paces.size)
            delays |= _asked_traces(run, delays) if panel in run.traced else {}
        measure, targets = run.rule.judged, panel.targets
        found.append(ScenarioCurves(panel.title, runs, chosen, measure, targets, delays, grounds))
    return found


def _longest(cells: list[Cell], n_workers: int) -> dict[str, Delays]:
    """Return, by method, the longest delays and the highest concurrency of its seeds."""
    found: dict[str, Delays] = {}
    for cell in cells:
        before = found.get(cell.method, Delays(n_workers, 0, 0))
        found[cell.method] = Delays(
            n_workers,
            max(before.tau_max, cell.tau_max),
            max(before.tau_c, cell.tau_c),
            wasted_share=max(before.wasted_share, cell.wasted),
        )
    return found


def _asked_traces(run: Comparison, methods: Iterable[str]) -> dict[str, Trace]:
    """Return the traces, of the first seed, of methods whose theorems ask for one."""
    found = {}
    for method, seed in run.traces:
        try:
            asks = parse_recipe("report", method).method.asks_for_trace
        except AsgradError:  # only its user can make it
            continue
        if asks and method in methods and method not in found:
            found[method] = run.traces[method, seed]
    return found


def _as_it_was(run: StoredTraining) -> TrainingResult:
    """Return a training that was stored as it was when it ended."""
    metrics = run.metrics
    measured: Any = {name: metrics[name] for name in MEASURES}
    return TrainingResult(
        trace=run.trace,
        model=run.model,
        status=StopReason(run.facts["status"]),
        stepsize=run.stepsize,
        steps=metrics["step"].astype(np.int64),
        times=metrics["time"],
        **measured,
        settings={"problem": run.facts["problem"]},
    )


def _curves_of_training(run: TrainingResult, grounds: TheoryInputs | None) -> list[ScenarioCurves]:
    """Return the evaluations of a training as those of a run with one lane."""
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
    title = str(run.settings["problem"].get("class", "The model"))  # unknown without checkpoints
    asked = {method: run.trace}
    return [ScenarioCurves(title, {method: [result]}, {method: run.stepsize}, measure, [], asked, grounds)]
