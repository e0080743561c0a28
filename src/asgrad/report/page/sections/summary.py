"""The summary at the top of the report, generated from the results, including negative ones."""

from __future__ import annotations

import math

import numpy as np

from asgrad._runs.compare_result import ComparisonResult, MethodSummary, Scenario, scenario_label
from asgrad._runs.stepsize_selection import BASELINE, MEASURES, has_improved
from asgrad.report.formatting import format_seconds, format_speedup
from asgrad.report.labels import capitalize, method_name, target_text
from asgrad.report.page.context import ReportContext
from asgrad.trace import Trace
from asgrad.training import TrainingResult

_STOP_REASONS = {
    "steps": "reached its step limit",
    "jobs": "reached its job limit",
    "time": "reached its time limit",
    "target": "reached its target",
    "callback": "was stopped by a callback",
    "interrupted": "was interrupted",
    "diverged": "diverged",
    "too few workers": "stopped with too few workers",
}


def summarize(context: ReportContext) -> list[str]:
    """Return the summary paragraphs: one per scenario, training run or trace.

    For a paper reproduction, they are its verdicts, if it has any.
    """
    run = context.run
    if isinstance(run, ComparisonResult):
        verdicts = context.paper.verdicts if context.paper else []
        return list(verdicts) or [summarize_scenario(run, scenario) for scenario in run.panels]
    return [summarize_training(run) if isinstance(run, TrainingResult) else summarize_trace(run)]


def summarize_scenario(run: ComparisonResult, scenario: Scenario) -> str:
    """Return a scenario's fastest method and best final value, compared with synchronous SGD."""
    prefix = f"{capitalize(scenario_label(scenario.name))}: " if scenario.name else ""
    summaries = [result for result in run.lines if result.panel == scenario.name]
    converged = [result for result in summaries if not math.isnan(result.stepsize)]
    measure = run.rule.judged
    if not converged:
        return f"{prefix}Every method diverged at every stepsize."
    best = converged[0]
    name, end = method_name(best.method), _final_value(run, best)
    if not any(result.helps for result in converged):
        start = scenario.start[measure.name]
        clearly = "clearly " if measure.sign * end < measure.sign * start else ""
        return (
            f"{prefix}No method {clearly}improved on the initial model. The best, {name}, went "
            f"from {measure.symbol} {measure.text(start)} to {measure.text(end)}."
        )
    is_ranked = len(summaries) > 1 and not run.rule.by_time
    text = f"{name} ends at {'the best ' * is_ranked}{measure.words}"
    text += f"{',' * is_ranked} {measure.text(end)}"
    baseline = next((result for result in converged if result.method == BASELINE), None)
    other = baseline if baseline is not None and baseline is not best else None
    if other is None and len(converged) > 1:
        other = converged[1]
    if other is not None:
        name = "tuned synchronous SGD" if other is baseline else method_name(other.method)
        text += f"; {name} ends at {measure.text(_final_value(run, other))}"
        text += _ratio_clause(run, best, other)
    if baseline is None:
        was_compared = any(result.method == BASELINE for result in summaries)
        text += f"; synchronous SGD {'diverged' if was_compared else 'was not compared'}"
    return f"{prefix}{_fastest_sentence(run, scenario, converged, baseline)}{text}."


def _final_value(run: ComparisonResult, result: MethodSummary) -> float:
    """Return a method's final value of the metric by which stepsizes were selected."""
    return float(getattr(result, run.rule.measure))


def _ratio_clause(run: ComparisonResult, first: MethodSummary, other: MethodSummary) -> str:
    """Return a clause with the ratio of two final values and whether their seed ranges overlap."""
    measure = run.rule.judged
    first_values, other_values = (
        [
            measure.sign * getattr(cell, measure.name)
            for cell in run.cells
            if cell.chosen and (cell.panel, cell.method) == (result.panel, result.method)
        ]
        for result in (first, other)
    )
    low, high = _final_value(run, first), _final_value(run, other)
    if low == high:
        return " as well"
    factor = f", {high / low:.3g} times as high" if measure.name == "gradient_norm" and low else ""
    # The fastest method may end at a higher value with every seed, so test both directions.
    overlap = max(first_values) >= min(other_values) and max(other_values) >= min(first_values)
    if len(first_values) > 1 and overlap:
        return f"{factor}, which is within the range over seeds"
    return factor


def _fastest_sentence(
    run: ComparisonResult,
    scenario: Scenario,
    summaries: list[MethodSummary],
    baseline: MethodSummary | None,
) -> str:
    """Return a sentence on the fastest method to the first target; empty if none reaches it."""
    times = {s.method: s.times_to_target[0][0] for s in summaries if s.times_to_target}
    shortest = min(times.values(), default=math.inf)
    if not math.isfinite(shortest):
        return ""
    fastest = [method for method, time in times.items() if time == shortest]
    text = (
        f"{' and '.join(map(method_name, fastest))} {'reach' if len(fastest) > 1 else 'reaches'} "
        f"{target_text(run.rule.judged, scenario.targets[0])}{' first,' * (len(summaries) > 1)} "
        f"in {format_seconds(shortest, ' s')}"
    )
    if baseline is None or baseline.method in fastest:
        return f"{text}. "
    time = times[baseline.method]
    if not math.isfinite(time):
        return f"{text}; synchronous SGD does not reach it. "
    ratio = f", {format_speedup(time / shortest)} as long" if shortest else ""
    return f"{text}; synchronous SGD needs {format_seconds(time, ' s')}{ratio}. "


def summarize_training(run: TrainingResult) -> str:
    """Return why a training run stopped and how its metrics changed."""
    trace, status = run.trace, str(run.status)
    reason = _STOP_REASONS.get(status, f"stopped: {status}")
    text = (
        f"Training {reason} after {_count(trace.n_steps, 'step')} in {trace.header.end_time:.3g} s."
    )
    evaluated = [m for m in MEASURES.values() if _was_evaluated(getattr(run, m.name))]
    if not evaluated:
        return f"{text} The model was not evaluated."
    ends = {m.name: [float(getattr(run, m.name)[i]) for i in (0, -1)] for m in evaluated}
    changes = [
        f"{measure.symbol} {measure.text(ends[measure.name][0])} → "
        f"{measure.text(ends[measure.name][1])}"
        for measure in sorted(evaluated, key=lambda measure: measure.name != "loss")
    ]
    verdict = "The loss did not decrease"
    if "loss" in ends and ends["loss"][1] < ends["loss"][0]:
        improved = has_improved(MEASURES["loss"], *ends["loss"])
        verdict = "The loss decreased" if improved else "The loss decreased by less than 1%"
    return f"{text} {verdict}: {', '.join(changes)}."


def _was_evaluated(values: np.ndarray) -> bool:
    """Return True if a metric is finite at the first and the last evaluation."""
    return bool(values.size and np.isfinite(values[[0, -1]]).all())


def summarize_trace(trace: Trace) -> str:
    """Return the step count, delays, idle time and wasted jobs of a trace."""
    summary = trace.summary
    idle = summary.idle_times.sum() / max(summary.end_time * trace.n_workers, 1e-300)
    workers, steps = _count(trace.n_workers, "worker"), _count(summary.n_steps, "step")
    return (
        f"{workers} took {steps} in {summary.end_time:.6g} s. The mean delay is "
        f"{summary.tau_avg:.3g} steps and the maximum is {summary.tau_max}. Workers were idle "
        f"{idle:.0%} of the time, and {summary.wasted_share:.0%} of the finished jobs were "
        "wasted."
    )


def _count(number: int, noun: str) -> str:
    """Return a count with thousands separators and its noun, such as "1,000 steps"."""
    return f"{number:,} {noun}{'s' * (number != 1)}"
