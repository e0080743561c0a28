"""The summary at the top of a comparison's HTML report, including negative results."""

from __future__ import annotations

import math

from asgrad._display.labels import capitalize, method_name, target_text
from asgrad.experiments.comparison.records import ComparisonLike, Scenario
from asgrad.experiments.comparison.selection import BASELINE
from asgrad.experiments.comparison.views.labels import rank_scenario, verdict_sentences


def summarize_scenario(run: ComparisonLike, scenario: Scenario) -> str:
    """Return a scenario's verdict and target, or that no method made progress."""
    prefix = f"{capitalize(scenario.label)}: " if scenario.name else ""
    summaries = [result for result in run.lines if result.scenario == scenario.name]
    converged = [result for result in summaries if not math.isnan(result.stepsize)]
    metric = run.rule.metric
    if not converged:
        return f"{prefix}Every method diverged at every stepsize."
    if not any(result.helps for result in converged):
        start = scenario.start[metric.name]
        moved = any(metric.sign * getattr(s, metric.name) < metric.sign * start for s in converged)
        return (
            f"{prefix}No method {'clearly ' * moved}improved on the initial model, which has "
            f"{metric.symbol} {metric.text(start)}."
        )
    sentences = verdict_sentences(rank_scenario(run, scenario)[0], method_name)
    for target in (target_text(metric, value) for value in scenario.targets[:1]):
        sentences += [f"The target is {target}."] * (target not in sentences[0])
    if all(result.method != BASELINE for result in converged):
        was_compared = any(result.method == BASELINE for result in summaries)
        sentences.append(f"Synchronous SGD {'diverged' if was_compared else 'was not compared'}.")
    return prefix + " ".join(sentences)
