"""The answer, in two sentences a problem, made from the numbers; also where it is a poor one."""

from __future__ import annotations

import math

import numpy as np

from asgrad._runs.results import MethodSummary, Scenario
from asgrad._runs.selection import MEASURES, has_improved
from asgrad.experiments import Comparison
from asgrad.experiments.advice.candidates import BASELINE
from asgrad.report.page.context import ReportContext
from asgrad.report.table import format_seconds
from asgrad.trace import Trace
from asgrad.training import TrainingResult

_ENDINGS = {
    "steps": "took all its steps",
    "jobs": "took all its jobs",
    "time": "ran for its time",
    "target": "reached its target",
    "callback": "was ended by a callback",
    "interrupted": "was interrupted",
    "diverged": "diverged",
    "too few workers": "lost its workers",
}


def summarize(subject: ReportContext) -> list[str]:
    """Return a paragraph for every problem, or one on the training or the trace.

    Of an experiment of a paper it is the verdicts, where there are any.
    """
    run = subject.run
    if isinstance(run, Comparison):
        verdicts = subject.paper.verdicts if subject.paper else []
        return list(verdicts) or [summarize_scenario(run, panel) for panel in run.panels]
    return [summarize_training(run) if isinstance(run, TrainingResult) else summarize_trace(run)]


def summarize_scenario(run: Comparison, panel: Scenario) -> str:
    """Say who is first on a problem, by how much, and how soon, beside tuned synchronous SGD."""
    lines = [line for line in run.lines if line.panel == panel.name]
    where = f"{panel.name[0].upper()}{panel.name[1:]}: " if panel.name else ""
    nothing = "nothing" if where else "Nothing"
    settled = [line for line in lines if not math.isnan(line.stepsize)]
    measure = run.rule.judged
    if not settled:
        return f"{where}{nothing} came of it: every method diverged at every stepsize."
    first = settled[0]
    if not any(line.helps for line in settled):
        start, end = panel.start[measure.name], _end(run, first)
        clearly = "clearly " if measure.sign * end < measure.sign * start else ""
        return (
            f"{where}{nothing} helped: no method ends {clearly}better than it began. The best, "
            f"{first.method}, went from {measure.symbol} {measure.text(start)} to "
            f"{measure.text(end)}."
        )
    is_first = "is first by time, and ends at" if run.rule.by_time else "is first, with"
    is_first = is_first if len(lines) > 1 else "ends at"
    said = f"{where}{first.method} {is_first} {measure.symbol} {measure.text(_end(run, first))}"
    base = next((line for line in settled if line.method == BASELINE), None)
    other = base if base is not None and base is not first else None
    if other is None and len(settled) > 1:
        other = settled[1]
    name = "tuned synchronous SGD" if other is base else other.method if other else ""
    if other is not None:
        said += f"; {name} ends at {measure.text(_end(run, other))}{_times(run, first, other)}"
    if base is None:
        there = any(line.method == BASELINE for line in lines)
        said += f"; synchronous SGD {'diverged' if there else 'was not compared'}"
    return f"{said}.{_soonest(run, panel, settled, base)}"


def _end(run: Comparison, line: MethodSummary) -> float:
    """Return where a method ends."""
    return float(getattr(line, run.rule.measure))


def _times(run: Comparison, first: MethodSummary, other: MethodSummary) -> str:
    """Say how many times higher the other ends, and whether the seeds agree on the order."""
    measure = run.rule.judged
    ours, theirs = (
        [
            measure.sign * getattr(cell, measure.name)
            for cell in run.cells
            if cell.chosen and (cell.panel, cell.method) == (line.panel, line.method)
        ]
        for line in (first, other)
    )
    low, high = _end(run, first), _end(run, other)
    if low == high:
        return ", as well"
    factor = f", {high / low:.3g} times as high" if measure.name == "gradient_norm" and low else ""
    # Who is first by time may well end higher, with all seeds.
    if len(ours) > 1 and max(ours) >= min(theirs) and max(theirs) >= min(ours):
        return f"{factor}, which is within the spread of the seeds"
    return factor


def _soonest(run: Comparison, panel: Scenario, lines: list[MethodSummary], base: MethodSummary | None) -> str:
    """Say who is at the first target first, and when synchronous SGD is."""
    reached = [line for line in lines if line.times_to_target]
    times = {line.method: line.times_to_target[0][0] for line in reached}
    soonest = min(times.values(), default=math.inf)
    if not math.isfinite(soonest):
        return ""
    measure, target = run.rule.judged, panel.targets[0]
    sign = "≥" if measure.sign < 0 else "≤"
    names = " and ".join(method for method, time in times.items() if time == soonest)
    goal = f"{measure.symbol} {sign} {measure.text(target)}"
    said = f" Soonest at {goal}: {names}, after " if len(lines) > 1 else f" It is at {goal} after "
    said += format_seconds(soonest, " s")
    if base is None or base.method in names.split(" and "):
        return f"{said}."
    late = times[base.method]
    if not math.isfinite(late):
        return f"{said}; synchronous SGD never gets there."
    factor = f", {late / soonest:.2g} times as long" if soonest else ""
    return f"{said}; synchronous SGD needs {format_seconds(late, ' s')}{factor}."


def summarize_training(run: TrainingResult) -> str:
    """Say how a training ended, and what became of its model."""
    trace, status = run.trace, str(run.status)
    how = _ENDINGS.get(status, f"ended: {status}")
    said = f"The training {how}: {_count(trace.n_steps, 'step')} in {trace.header.end_time:.3g} s."
    known = [m for m in MEASURES.values() if _is_known(getattr(run, m.name))]
    if not known:
        return f"{said} Nothing was evaluated."
    ends = {m.name: [float(getattr(run, m.name)[i]) for i in (0, -1)] for m in known}
    changes = [
        f"{measure.symbol} {measure.text(ends[measure.name][0])} → "
        f"{measure.text(ends[measure.name][1])}"
        for measure in sorted(known, key=lambda measure: measure.name != "loss")
    ]
    verdict = "It did not help, the loss did not fall"
    if "loss" in ends and ends["loss"][1] < ends["loss"][0]:
        fell = has_improved(MEASURES["loss"], *ends["loss"])
        verdict = "The loss fell" if fell else "It hardly helped, the loss fell by less than 1%"
    return f"{said} {verdict}: {', '.join(changes)}."


def _is_known(values: np.ndarray) -> bool:
    """Say whether a measure was evaluated at the start and at the end."""
    return bool(values.size and np.isfinite(values[[0, -1]]).all())


def summarize_trace(trace: Trace) -> str:
    """Say how fast the server stepped, and what became of the workers' time."""
    found = trace.summary
    idle = found.idle_times.sum() / max(found.end_time * trace.n_workers, 1e-300)
    workers, steps = _count(trace.n_workers, "worker"), _count(found.n_steps, "step")
    return (
        f"{workers} took {steps} in {found.end_time:.6g} s; the average delay is "
        f"{found.tau_avg:.3g} steps, the largest {found.tau_max}. Workers computed nothing in "
        f"{idle:.0%} of their time, and {found.wasted_share:.0%} of the finished jobs were wasted."
    )


def _count(number: int, what: str) -> str:
    """Return a number of things."""
    return f"{number:,} {what}{'s' * (number != 1)}"
