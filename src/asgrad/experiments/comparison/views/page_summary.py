"""The summary at the top of a comparison's HTML report, including negative results."""

from __future__ import annotations

import math

from asgrad._display.formatting import format_seconds, format_speedup
from asgrad._display.labels import capitalize, method_name, target_text
from asgrad.experiments.comparison.records import (
    ComparisonLike,
    MethodSummary,
    Scenario,
    scenario_label,
)
from asgrad.experiments.comparison.selection import BASELINE


def summarize_scenario(run: ComparisonLike, scenario: Scenario) -> str:
    """Return a scenario's fastest method and best final value, compared with synchronous SGD."""
    prefix = f"{capitalize(scenario_label(scenario.name))}: " if scenario.name else ""
    summaries = [result for result in run.lines if result.scenario == scenario.name]
    converged = [result for result in summaries if not math.isnan(result.stepsize)]
    metric = run.rule.metric
    if not converged:
        return f"{prefix}Every method diverged at every stepsize."
    best = converged[0]
    name, end = method_name(best.method), _final_value(run, best)
    if not any(result.helps for result in converged):
        start = scenario.start[metric.name]
        clearly = "clearly " if metric.sign * end < metric.sign * start else ""
        return (
            f"{prefix}No method {clearly}improved on the initial model. The best, {name}, went "
            f"from {metric.symbol} {metric.text(start)} to {metric.text(end)}."
        )
    is_ranked = len(summaries) > 1 and not run.rule.by_time
    text = f"{name} ends at {'the best ' * is_ranked}{metric.words}"
    text += f"{',' * is_ranked} {metric.text(end)}"
    baseline = next((result for result in converged if result.method == BASELINE), None)
    other = baseline if baseline is not None and baseline is not best else None
    if other is None and len(converged) > 1:
        other = converged[1]
    if other is not None:
        name = "tuned synchronous SGD" if other is baseline else method_name(other.method)
        text += f"; {name} ends at {metric.text(_final_value(run, other))}"
        text += _ratio_clause(run, best, other)
    if baseline is None:
        was_compared = any(result.method == BASELINE for result in summaries)
        text += f"; synchronous SGD {'diverged' if was_compared else 'was not compared'}"
    return f"{prefix}{_fastest_sentence(run, scenario, converged, baseline)}{text}."


def _final_value(run: ComparisonLike, result: MethodSummary) -> float:
    """Return a method's final value of the metric by which stepsizes were selected."""
    return float(getattr(result, run.rule.metric_name))


def _ratio_clause(run: ComparisonLike, first: MethodSummary, other: MethodSummary) -> str:
    """Return a clause with the ratio of two final values and whether their seed ranges overlap."""
    metric = run.rule.metric
    first_values, other_values = (
        [
            metric.sign * getattr(cell, metric.name)
            for cell in run.cells
            if cell.chosen and (cell.scenario, cell.method) == (result.scenario, result.method)
        ]
        for result in (first, other)
    )
    low, high = _final_value(run, first), _final_value(run, other)
    if low == high:
        return " as well"
    factor = f", {high / low:.3g} times as high" if metric.name == "gradient_norm" and low else ""
    # The fastest method may end at a higher value with every seed, so test both directions.
    overlap = max(first_values) >= min(other_values) and max(other_values) >= min(first_values)
    if len(first_values) > 1 and overlap:
        return f"{factor}, which is within the range over seeds"
    return factor


def _fastest_sentence(
    run: ComparisonLike,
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
        f"{target_text(run.rule.metric, scenario.targets[0])}{' first,' * (len(summaries) > 1)} "
        f"in {format_seconds(shortest, ' s')}"
    )
    if baseline is None or baseline.method in fastest:
        return f"{text}. "
    time = times[baseline.method]
    if not math.isfinite(time):
        return f"{text}; synchronous SGD does not reach it. "
    ratio = f", {format_speedup(time / shortest)} as long" if shortest else ""
    return f"{text}; synchronous SGD needs {format_seconds(time, ' s')}{ratio}. "
