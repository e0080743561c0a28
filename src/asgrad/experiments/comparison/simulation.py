"""Simulating the traces of a comparison."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import product

from asgrad.engine.simulation import simulate
from asgrad.experiments.comparison.horizon import Horizon
from asgrad.experiments.comparison.lanes import Key
from asgrad.experiments.comparison.plan import ComparisonPlan
from asgrad.experiments.comparison.storage.files import trace_digests
from asgrad.recipes import Recipe
from asgrad.trace import Trace


def simulate_traces(plan: ComparisonPlan, force: bool) -> dict[Key, Trace]:
    """Simulate every method of `plan` as it was given, on every reporting seed.

    Scenarios with the same worker times share traces. `force` skips the simulator's cost check.
    """
    traces = {}
    for scenarios in plan.trace_groups():
        for recipe, seed in product(plan.recipes, plan.seeds):
            trace = simulate_run(plan, scenarios[0], recipe, seed, plan.horizon, force)
            traces.update({Key(scenario, recipe.label, seed): trace for scenario in scenarios})
    return traces


def simulate_run(
    plan: ComparisonPlan, scenario: str, recipe: Recipe, seed: int, horizon: Horizon, force: bool
) -> Trace:
    """Simulate one run of `recipe` on the workers of `scenario`, for the length `horizon`."""
    return simulate(
        recipe,
        plan.sized_times(scenario, recipe),
        n_workers=plan.n_workers,
        steps=horizon.steps,
        until_time=horizon.until_time,
        seed=seed,
        force=force,
    )


def digest_traces(plan: ComparisonPlan, traces: Mapping[Key, Trace]) -> dict[str, str]:
    """Return hashes of the `traces` of `plan`, which reveal changed worker times on resuming."""
    groups = [scenarios[0] for scenarios in plan.trace_groups()]
    return trace_digests(
        {
            (method if scenario == groups[0] else f"{method} in {scenario}", seed): trace
            for (scenario, method, seed), trace in traces.items()
            if scenario in groups
        }
    )
