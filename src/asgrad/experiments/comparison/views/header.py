"""The sentences that open a comparison's tables, figure and report: the setting and the target."""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import suppress

from asgrad._display.formatting import abbreviate, format_significant
from asgrad._display.labels import capitalize
from asgrad.engine.replay.metrics import Metric
from asgrad.errors import AsgradError, pluralize, sanitize_name
from asgrad.experiments.comparison.horizon import Horizon
from asgrad.experiments.comparison.records import ComparisonLike, Scenario
from asgrad.experiments.comparison.views.labels import (
    get_shared_metric,
    get_shown_targets,
    scenario_settings,
)
from asgrad.times import Fixed, Stragglers, parse_times

_MAX_LENGTH = 200  # characters of a sentence that contains a user's text


def describe_setting(comparison: ComparisonLike, *, by_scenario: bool = True) -> list[str]:
    """Return sentences on the problem, on what differs `by_scenario`, and on the workers."""
    shared, own = split_settings([comparison])
    sentences = [
        shared,
        "; ".join(own) if by_scenario else "",
        _describe_workers(comparison),
        describe_clients([comparison]),
    ]
    return [f"{capitalize(sanitize_name(text, _MAX_LENGTH))}." for text in sentences if text]


def split_settings(comparisons: Sequence[ComparisonLike]) -> tuple[str, list[str]]:
    """Return the problem with the settings that all scenarios share, and each scenario's others.

    Settings that differ between the points of a sweep are omitted, because its tables list them.
    """
    pairs = [
        (scenario.label, scenario_settings(comparison, scenario).split(", "))
        for comparison in comparisons
        for scenario in comparison.scenarios
    ]
    problems = dict.fromkeys(parts[0] for _, parts in pairs)
    shared = [part for part in pairs[0][1][1:] if all(part in parts for _, parts in pairs)]
    others = []
    for label, parts in dict(pairs).items():
        named = label.replace(" ", "").replace("alpha", "α")
        own = [
            part
            for part in parts[len(problems) == 1 :]
            if part not in shared
            and part.replace(" ", "") != named
            and all(part in at_point for name, at_point in pairs if name == label)
        ]
        if own:
            others.append(f"{label}: {', '.join(own)}")
    return ", ".join([" or ".join(problems), *shared]), others


def describe_clients(comparisons: Sequence[ComparisonLike]) -> str:
    """Return the settings of `Clients` that all `comparisons` share; empty if there are none."""
    labels = (run.origin.get("identity", {}).get("clients") or "" for run in comparisons)
    first, *others = (label.split(",") for label in labels)
    shared = ", ".join(item for item in first if all(item in other for other in others))
    return shared and f"clients: {shared}"


def _describe_workers(comparison: ComparisonLike) -> str:
    """Return the worker times in words if they are simple, and otherwise as they were given."""
    identity = comparison.origin.get("identity", {})
    label = identity.get("times")
    if not label:
        return ""
    if not isinstance(label, str):
        label, *others = set(label.values())  # with epochs, only the jobs' lengths may differ
        if others:
            return "worker times differ between the scenarios"
    if label == "linear":
        return "worker i takes i seconds per gradient"
    if label.partition(":")[0] == Stragglers.name:  # other labels may name files that are gone
        with suppress(AsgradError):
            times = parse_times("show", label)
            if isinstance(times, Stragglers) and _has_equal_workers(times):
                n_workers = int(next(iter(identity["problems"].values()))["n_workers"])
                return _describe_stragglers(times, n_workers)
    return f"worker times: {abbreviate(label)}"


def _has_equal_workers(times: Stragglers) -> bool:
    """Return True if only the slowdown of the stragglers distinguishes the workers."""
    return isinstance(times.times.scale, int | float) and times.slowdown > 1


def _describe_stragglers(times: Stragglers, n_workers: int) -> str:
    """Return how many workers are how much slower, and whether job times are random."""
    scales = times.begin(n_workers, 0).scales
    n_slow = int((scales > times.times.scales(n_workers)).sum())
    text = f"{pluralize(n_slow, 'worker')} {'is' if n_slow == 1 else 'are'} "
    text += f"{times.slowdown:g}× slower"
    return text if isinstance(times.times, Fixed) else f"{text}, and job times fluctuate"


def describe_goal(comparison: ComparisonLike) -> list[str]:
    """Return sentences on the metric, the first target, the budget and what is ranked."""
    metric = get_shared_metric(comparison.scenarios, comparison.rule.metric_name)
    words = metric_words(metric)
    budget = describe_budget(comparison.horizon)
    scenarios = [scenario for scenario in comparison.scenarios if get_shown_targets(scenario)]
    if not any(scenario.is_target_requested for scenario in comparison.scenarios):
        return [f"Metric: final {words}, after {budget}."]
    if not scenarios:
        return [f"Metric: {words} after {budget}, without a target."]
    starts = [_format_value(metric, scenario.start[metric.name]) for scenario in scenarios]
    targets = [_format_value(metric, scenario.targets[0]) for scenario in scenarios]
    if len(set(starts)) == 1:
        span = f"from {starts[0]} to {_list_by_scenario(comparison, scenarios, targets)}"
    else:
        spans = [f"from {start} to {end}" for start, end in zip(starts, targets, strict=True)]
        span = _list_by_scenario(comparison, scenarios, spans)
    sentences = [f"Target: {words} {span}, within {budget}."]
    if not comparison.rule.by_time:
        sentences.append(f"Methods are ranked by their final {words}.")
    return sentences


def metric_words(metric: Metric) -> str:
    """Return the name of a metric, such that the loss is not taken for the test loss."""
    return "training loss" if metric.name == "loss" else metric.words


def _list_by_scenario(
    comparison: ComparisonLike, scenarios: list[Scenario], texts: list[str]
) -> str:
    """Return the one text that holds for the whole comparison, or each with its scenario."""
    if len(set(texts)) == 1 and len(scenarios) == len(comparison.scenarios):
        return texts[0]
    pairs = zip(texts, scenarios, strict=True)
    return " or ".join(f"{text} ({scenario.label})" for text, scenario in pairs)


def describe_budget(horizon: Horizon, unit: str = "simulated seconds") -> str:
    """Return the length of a run, such as "600 simulated seconds"."""
    limits = []
    if horizon.until_time is not None:
        limits.append(f"{horizon.until_time:g} {unit}")
    if horizon.steps is not None:
        limits.append(pluralize(horizon.steps, "step"))
    if horizon.jobs is not None:
        limits.append(pluralize(horizon.jobs, "client trip"))
    return " or ".join(limits)


def _format_value(metric: Metric, value: float) -> str:
    """Return a value of `metric` to three digits, as in a target: 2.30, 0.80 or 0.0591."""
    if metric.name == "accuracy" or not math.isfinite(value):
        return metric.text(value)
    text = format_significant(value, 3 + metric.extra_digits)
    rounded = float(text)
    return f"{rounded:.2f}" if abs(rounded) < 10 and round(rounded, 2) == rounded else text
