"""Warnings about the recipes of a comparison that bear on its conclusions."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

import numpy as np

from asgrad.corrections import Mixing, SampleWeights
from asgrad.engine.replay._estimator_calls import describe_state_drift
from asgrad.errors import warn
from asgrad.experiments.comparison.plan import ComparisonPlan
from asgrad.experiments.comparison.records import Scenario
from asgrad.recipes import Recipe
from asgrad.recipes._ignored_options import list_ignored_options
from asgrad.trace import Trace


def add_recipe_warnings(plan: ComparisonPlan) -> ComparisonPlan:
    """Issue the warnings about the recipes of `plan`, and return it with them in its scenarios."""
    scenarios = []
    for scenario in plan.scenarios:
        ignored = []
        for recipe in plan.recipes:
            work = plan.bind(scenario.name, recipe, plan.seeds[0]).work  # it knows an epoch's steps
            ignored += list_ignored_options(replace(recipe, work=work))
        texts = [_describe_mixed_units(plan), _describe_stale_lists(plan, scenario.name)]
        for text in filter(None, texts):  # `simulate` warns of the ignored options
            warn(f"compare: {text}")
        scenarios.append(_with_warnings(scenario, [*ignored, *texts]))
    return replace(plan, scenarios=scenarios)


def add_drift_warnings(scenario: Scenario, traces: Iterable[Trace]) -> Scenario:
    """Return `scenario` with a warning if an estimator's state may drift in one of its `traces`."""
    texts = (describe_state_drift(trace.recipe.work, trace) for trace in traces if trace.recipe)
    return _with_warnings(scenario, texts)


def _with_warnings(scenario: Scenario, texts: Iterable[str]) -> Scenario:
    warnings = dict.fromkeys([*scenario.warnings, *filter(None, texts)])
    return replace(scenario, warnings=list(warnings))


def _describe_mixed_units(plan: ComparisonPlan) -> str:
    """Return a warning if one list of stepsizes has two meanings; otherwise ""."""
    rates = [recipe.label for recipe in plan.recipes if _has_server_rate(recipe)]
    others = [recipe.label for recipe in plan.recipes if not _has_server_rate(recipe)]
    if plan.user_grid is None or not (rates and others):
        return ""
    return (
        f"The stepsizes multiply model differences (pseudo_gradient) in {', '.join(rates)}, but "
        f"gradients in {', '.join(others)}; these units differ by the factor local_stepsize. Give "
        "stepsizes per method, or use clients."
    )


def _has_server_rate(recipe: Recipe) -> bool:
    is_difference = recipe.work is not None and recipe.work.pseudo_gradient
    return is_difference or isinstance(recipe.correction, Mixing)


def _describe_stale_lists(plan: ComparisonPlan, scenario: str) -> str:
    """Return a warning if per-worker lists stay while the shards' sizes change; otherwise ""."""
    labels = [recipe.label for recipe in plan.recipes if _has_worker_list(recipe)]
    sizes = getattr(plan.problems[scenario], "sample_counts", ()) if labels else ()
    if len(sizes) == 0:
        return ""
    redrawn = getattr(plan.draw_problem(scenario, max(plan.seeds)), "sample_counts", ())
    if np.array_equal(sizes, redrawn):
        return ""
    names = ", ".join(dict.fromkeys(label.partition(":")[0] for label in labels))
    return (
        f"Each seed redraws the partition with other shard sizes, but the per-worker steps or "
        f"counts of {names} stay. If they follow the sizes, use epochs, or sample-weights without "
        "counts."
    )


def _has_worker_list(recipe: Recipe) -> bool:
    if isinstance(recipe.correction, SampleWeights) and recipe.correction.counts:
        return True
    return np.unique(getattr(recipe.work, "n", 1)).size > 1
