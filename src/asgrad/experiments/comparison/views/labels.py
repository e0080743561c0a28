"""Titles and notes that the tables and figures of a comparison share."""

from __future__ import annotations

from asgrad._display.labels import (
    with_settings,
)
from asgrad.errors import sanitize_name
from asgrad.experiments.comparison.records import ComparisonLike, Scenario, scenario_label

SUSTAINED_NOTE = (
    "The sustained time is the first from which the smoothed curve stays at or beyond the target."
)


def display_notes(comparison: ComparisonLike) -> list[str]:
    """Return the notes on how a comparison was computed, with the scenarios' display names."""
    notes = list(comparison.notes)
    for name in (scenario.name for scenario in comparison.scenarios):
        notes = [note.replace(f"({name})", f"({scenario_label(name)})") for note in notes]
    return notes


def scenario_settings(comparison: ComparisonLike, scenario: Scenario) -> str:
    """Return a scenario's problem with its split, batch size and regularization, where known."""
    problems = comparison.origin.get("identity", {}).get("problems", {})
    return with_settings(scenario.problem, problems.get(scenario.name, {}))


def scenario_title(comparison: ComparisonLike, scenario: Scenario) -> str:
    """Return the heading of a scenario's tables and figures: its name and its settings."""
    prefix = f"{scenario_label(scenario.name)}: " if scenario.name else ""
    return sanitize_name(prefix + scenario_settings(comparison, scenario), 200)


def time_words(sustained: bool) -> str:
    """Return "sustained time" or "time", the words that begin the label of a time to target."""
    return "sustained time" if sustained else "time"
