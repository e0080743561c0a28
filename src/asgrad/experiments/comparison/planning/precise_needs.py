"""The conditions under which a comparison can have `precise=True`."""

from __future__ import annotations

from dataclasses import replace

from asgrad._base.notes import with_advice
from asgrad.experiments.comparison.findings.records import Scenario
from asgrad.experiments.comparison.planning.plan import ComparisonPlan
from asgrad.methods.recipes import Recipe

ACCEPTS_PRECISE = "accepts_precise"
"""Key in the stored requests of a finished comparison that could be repeated with `precise`."""


def find_unmet_need(plan: ComparisonPlan) -> str:
    """Return why not all methods are tuned in a race, on which `precise` builds; empty if so."""
    if plan.is_grid:
        return f"the default protocol, got {plan.protocol!r}; omit protocol"
    if plan.is_short:
        return "the default search; omit tuning_runs"
    if not plan.rule.by_time:
        return "a time to target, but a final value is ranked; pass a target, or target='auto'"
    if not plan.rule.sustained:
        return "the sustained time to target, got metric='time_to_target'; omit metric"
    if plan.horizon.is_counted:
        return "until_time as the only limit; omit steps, jobs and gradients"
    if plan.user_grid is not None or plan.method_grids:
        return "the default grid of learning rates; omit stepsizes"
    if labels := [recipe.label for recipe in plan.recipes if plan.has_two_rates(recipe)]:
        return f"one learning rate per method; give the clients' rate of {', '.join(labels)}"
    return ""


def add_gap_warning(plan: ComparisonPlan, scenario: Scenario, recipe: Recipe) -> Scenario:
    """Return `scenario`, with a warning if a user's `recipe` is tuned less than its rivals."""
    names = plan.get_parameters(scenario.name, recipe).list_coarse() if plan.is_precise else []
    if not names:
        return scenario
    note = with_advice(
        f"For {recipe.label}, no values of {' or '.join(names)} between the listed ones were tried",
        "List them at most a factor of 1.4 apart in tuning_range, as precise tuning does for "
        "built-in methods",
    )
    return replace(scenario, warnings=[*scenario.warnings, note])
