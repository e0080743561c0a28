"""The outcome of every method, stepsize and seed of a comparison, and what it comes to."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np

from asgrad._runs.keys import Horizon, Key
from asgrad._runs.selection import (
    MEASURES,
    Measure,
    SelectionRule,
    best_index,
    has_improved,
    window_median,
)
from asgrad.engine.replay import Status
from asgrad.engine.replay.plan import model_times
from asgrad.errors import AsgradError, sanitize_name
from asgrad.recipes import parse_recipe

if TYPE_CHECKING:
    from asgrad._runs.theory_inputs import TheoryInputs
    from asgrad.engine.replay import Result
    from asgrad.trace import Trace


_LABELS = {"equal data": "IID data", "different data": "non-IID data"}


def scenario_label(name: str) -> str:
    """Return the display name of a scenario. Stored names are fixed, because resuming uses them."""
    return _LABELS.get(name, name)


@dataclass(frozen=True)
class Scenario:
    """One of the problems on which the methods are compared."""

    name: str
    problem: str
    """The problem in a few words."""
    smoothness: float
    """L; NaN where it is not known."""
    smoothness_source: str
    """How L was got."""
    in_units: bool
    """Whether stepsizes are shown in units of 1/L: not those that the user gave."""
    start: dict[str, float]
    """The value of every measure at the start."""
    targets: list[float]
    """The easiest first."""
    target_source: str
    """How the targets were got."""

    @property
    def label(self) -> str:
        """The name to display."""
        return scenario_label(self.name)

    @property
    def title(self) -> str:
        """The heading of the scenario's table and figures."""
        return sanitize_name(f"{self.label}: {self.problem}" if self.name else self.problem, 200)


@dataclass(frozen=True)
class Cell:
    """One method, stepsize and seed on one panel's problem.

    Gradient norm, losses and accuracy are medians over the last window of evaluations; times are in
    seconds. A time to target of infinity says that it was not reached.
    """

    panel: str
    method: str
    stepsize: float
    seed: int
    status: str
    chosen: bool
    gradient_norm: float
    loss: float
    test_loss: float
    accuracy: float
    times_to_target: list[float]
    n_steps: int
    end_time: float
    n_computed: int
    wasted: float
    tau_avg: float
    tau_max: int
    tau_c: int


@dataclass(frozen=True)
class MethodSummary:
    """A method at its chosen stepsize: medians over the seeds. NaN stepsize: every one diverged."""

    panel: str
    method: str
    stepsize: float
    edge: str
    """"smallest" or "largest" if the chosen stepsize is that of its grid, else empty."""
    helps: bool
    """Whether the method ends better than it began."""
    n_steps: float
    times_to_target: list[tuple[float, float, float]]
    """For every target the median over the seeds, the least and the most."""
    gradient_norm: float
    loss: float
    test_loss: float
    accuracy: float
    n_computed: float
    wasted: float
    """Share of the judged jobs that were dropped or cancelled."""
    tau_avg: float
    tau_max: float


@dataclass(frozen=True, eq=False)
class ComparisonResult:
    """What a comparison came to: all that is kept of it. `Comparison` says what it is."""

    panels: list[Scenario]
    cells: list[Cell]
    results: dict[Key, Result]
    traces: Mapping[tuple[str, int], Trace]
    rule: SelectionRule
    horizon: Horizon
    notes: list[str]
    origin: dict[str, Any]
    complete: bool
    grounds: Mapping[str, TheoryInputs]

    @property
    def measures(self) -> list[Measure]:
        """All metrics that are recorded at each evaluation."""
        return list(MEASURES.values())

    @property
    def lines(self) -> list[MethodSummary]:
        """One summary per scenario and method at its best stepsize, best first in each scenario."""
        return [
            line
            for panel in self.panels
            for line in summarize_methods(panel, self.cells, self.rule)
        ]

    @property
    def traced(self) -> list[Scenario]:
        """The scenarios that `traces` applies to: all, or the first if their worker times differ."""
        times = self.origin["identity"]["times"]
        names = list(times)[:1] if isinstance(times, dict) else None
        return [panel for panel in self.panels if names is None or panel.name in names]

    def runs(self, panel: str, method: str) -> list[Result]:
        """Return the results of one method in one scenario.

        Parameters
        ----------
        panel : str
            Name of the scenario; empty if the comparison has a single problem.
        method : str
            Label of the recipe.

        Returns
        -------
        list of Result
            One per seed, each with all stepsizes.
        """
        return [result for key, result in self.results.items() if key[:2] == (panel, method)]


def select_stepsize(
    results: Sequence[Result],
    traces: Sequence[Trace],
    rule: SelectionRule,
    targets: Sequence[float],
) -> int | None:
    """Return which of a method's stepsizes is best by the rule; None if every one diverged.

    `results` and `traces` have one element a seed; targets matter where time decides.
    """
    diverged = np.array([[s == Status.DIVERGED for s in result.status] for result in results])
    sign = rule.judged.sign
    scores = [
        np.array([sign * window_median(getattr(r, rule.measure), rule.window) for r in results])
    ]
    if rule.by_time and targets:
        reach = [
            [_time_to(rule, r, trace, lane, targets[0]) for lane in range(r.stepsizes.size)]
            for r, trace in zip(results, traces, strict=True)
        ]
        scores.insert(0, np.array(reach))
    return best_index(diverged, *scores)


def make_cells(
    panel: Scenario,
    method: str,
    seed: int,
    result: Result,
    trace: Trace,
    best: int | None,
    rule: SelectionRule,
) -> list[Cell]:
    """Return the cells of one method and seed."""
    summary = trace.summary
    last = {name: window_median(getattr(result, name), rule.window) for name in MEASURES}
    return [
        Cell(
            panel=panel.name,
            method=method,
            stepsize=float(stepsize),
            seed=seed,
            status=str(result.status[lane]),
            chosen=lane == best,
            **{name: float(values[lane]) for name, values in last.items()},
            times_to_target=[_time_to(rule, result, trace, lane, t) for t in panel.targets],
            n_steps=summary.n_steps,
            end_time=summary.end_time,
            n_computed=trace.n_gradients,
            wasted=summary.wasted_share,
            tau_avg=summary.tau_avg,
            tau_max=summary.tau_max,
            tau_c=summary.tau_c,
        )
        for lane, stepsize in enumerate(result.stepsizes)
    ]


def _time_to(rule: SelectionRule, result: Result, trace: Trace, lane: int, target: float) -> float:
    """Return when the first evaluated model that meets the target came to be, else infinity."""
    hit = rule.first(getattr(result, rule.measure)[:, lane], target)
    return math.inf if hit is None else float(model_times(trace, result.steps[hit : hit + 1])[0])


def first_seeds(pairs: Iterable[tuple[str, int]]) -> dict[str, int]:
    """Return the first seed of every method, of pairs of both."""
    found: dict[str, int] = {}
    for method, seed in pairs:
        found.setdefault(method, seed)
    return found


def summarize_methods(
    panel: Scenario, cells: Sequence[Cell], rule: SelectionRule
) -> list[MethodSummary]:
    """Return a panel's lines, the best first; where every stepsize diverged, last."""
    mine = [cell for cell in cells if cell.panel == panel.name]
    names = dict.fromkeys(cell.method for cell in mine)
    lines = [_line(panel, [c for c in mine if c.method == name], rule) for name in names]
    sign = rule.judged.sign

    def rank(line: MethodSummary) -> tuple[float, float]:
        value = sign * getattr(line, rule.measure)
        time = line.times_to_target[0][0] if rule.by_time and line.times_to_target else 0.0
        return (math.inf, 0.0) if math.isnan(line.stepsize) else (time, value)

    return sorted(lines, key=rank)


def _line(panel: Scenario, cells: Sequence[Cell], rule: SelectionRule) -> MethodSummary:
    """Return the line of one method from its cells."""
    grid = sorted({cell.stepsize for cell in cells})
    chosen = [cell for cell in cells if cell.chosen]
    shown = chosen or cells[:1]

    def median(name: str) -> float:
        return float(np.median([getattr(cell, name) for cell in shown]))

    stepsize = chosen[0].stepsize if chosen else math.nan
    ends = {} if len(grid) == 1 else {grid[0]: "smallest", grid[-1]: "largest"}
    with suppress(AsgradError):  # of one's own its name says nothing
        ends.pop(parse_recipe("compare", cells[0].method).largest_stepsize, None)
    measures = {name: median(name) if chosen else math.nan for name in MEASURES}
    times = np.array([cell.times_to_target for cell in shown]).reshape(len(shown), -1)
    spread = [np.median(times, axis=0), times.min(axis=0), times.max(axis=0)]
    if not chosen:
        spread = [np.full(times.shape[1], math.inf)] * 3
    return MethodSummary(
        panel=panel.name,
        method=cells[0].method,
        stepsize=stepsize,
        edge=ends.get(stepsize, ""),
        helps=has_improved(rule.judged, panel.start[rule.measure], measures[rule.measure]),
        n_steps=median("n_steps"),
        times_to_target=[(float(m), float(a), float(b)) for m, a, b in zip(*spread, strict=True)],
        **measures,
        n_computed=median("n_computed"),
        wasted=median("wasted"),
        tau_avg=median("tau_avg"),
        tau_max=median("tau_max"),
    )
