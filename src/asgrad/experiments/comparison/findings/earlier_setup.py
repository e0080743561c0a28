"""The setup of a comparison of a release before 0.5.0, from the labels that it stored."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress

from asgrad import times as time_models
from asgrad._base.settings import DEFAULT, GIVEN, TUNED, Component, Setting, read_fields, to_plain
from asgrad._base.specs import split
from asgrad.errors import AsgradError
from asgrad.experiments.comparison.findings.records import ComparisonLike, summarize_methods
from asgrad.experiments.comparison.findings.setup_record import (
    CLIENTS,
    PROBLEM,
    RECIPE,
    SETUP,
    TIMES,
    SetupRecord,
    Subject,
    read_record,
)
from asgrad.problems.settings import with_fingerprint
from asgrad.times import ScaledTimes, Stragglers, parse_times

# Only these labels are parsed. Others may name files that are gone, or a user's class.
_SCALED_NAMES = {
    model.name
    for model in vars(time_models).values()
    if isinstance(model, type) and issubclass(model, ScaledTimes | Stragglers)
}


def get_record(comparison: ComparisonLike) -> SetupRecord:
    """Return the stored record of `comparison`, or else as much of one as its release stored."""
    if record := read_record(comparison.origin):
        return record
    identity = comparison.origin.get("identity", {})
    subjects = []
    for scenario in comparison.scenarios:
        stored = identity.get("problems", {}).get(scenario.name, {})
        problem = Component(PROBLEM, stored.get("class", ""), with_fingerprint({}, stored))
        subjects.append(Subject(scenario.name, PROBLEM, scenario.describe(stored), [problem]))
        if label := identity.get("clients"):
            clients = Component(CLIENTS, "", _parse_settings(label.split(","), GIVEN))
            subjects.append(Subject(scenario.name, CLIENTS, label, [clients]))
    labels = identity.get("times") or {}
    if isinstance(labels, str):
        labels = {scenario.name: labels for scenario in comparison.scenarios}
    subjects += [Subject(name, TIMES, label, _parse_times(label)) for name, label in labels.items()]
    subjects += _list_recipes(comparison)
    version = comparison.origin.get(SETUP, {}).get("version", "")
    return SetupRecord(version, list(comparison.notes), subjects, is_complete=False)


def _parse_times(label: str) -> list[Component]:
    text, *conditions = split(label, r"\+(?![\d.])")
    first = Component("times", text)
    if text.partition(":")[0] in _SCALED_NAMES:
        with suppress(AsgradError):
            times = parse_times("show", text)
            first = Component("times", times.name, read_fields(times))
    return [first, *(Component("condition", condition) for condition in conditions)]


def _list_recipes(comparison: ComparisonLike) -> Iterator[Subject]:
    tuning = comparison.tuning
    for scenario in comparison.scenarios:
        for line in summarize_methods(scenario, comparison.cells, comparison.rule, tuning):
            settings = {"stepsize": Setting(to_plain(line.stepsize))}
            settings |= _parse_settings(line.parameter.split(","), TUNED)
            if tuning:
                untuned = tuning.find(scenario.name, line.method).untuned
                settings |= _parse_settings(untuned, DEFAULT)
            counts = {"steps": line.n_steps, "gradients": line.n_computed}
            medians = {name: Setting(round(count)) for name, count in counts.items()}
            components = [Component("run", "", settings), Component("median per run", "", medians)]
            yield Subject(scenario.name, RECIPE, line.method, components)


def _parse_settings(texts: list[str], source: str) -> dict[str, Setting]:
    items = (text.partition("=") for text in texts if text)
    return {name: Setting(value, source) for name, _, value in items}
