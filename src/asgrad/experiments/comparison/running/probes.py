"""Probes: the first steps of users' code, which reveal some changes that no digest can see."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import product
from types import SimpleNamespace
from typing import Any

import numpy as np

from asgrad._base.instability import collect_instabilities
from asgrad.engine.replay import Result, prepare, replay
from asgrad.experiments.comparison.measuring.lanes import Key
from asgrad.experiments.comparison.planning.plan import ComparisonPlan
from asgrad.experiments.comparison.running.code_record import SHARED
from asgrad.experiments.comparison.running.curve_check import has_changed
from asgrad.experiments.comparison.storage.writer import ComparisonWriter
from asgrad.methods.recipes import Recipe
from asgrad.trace import Trace

_SHARE = 0.05  # of one run, for all probes
_MAX_STEPS = 32
_FEW_STEPS = 4  # may take that many times the share, because delays and momentum need two steps


def record_probes(
    plan: ComparisonPlan, writer: ComparisonWriter, traces: Mapping[Key, Trace]
) -> None:
    """Probe each method with the user's code, and their problem, unless `writer` has the result."""
    probed = [recipe for recipe in plan.recipes if writer.digests[recipe.label]]
    if writer.digests[SHARED]:  # a built-in method tells an edited problem from an edited method
        probed += [recipe for recipe in plan.recipes if not writer.digests[recipe.label]][:1]
    longest = max(trace.n_gradients for trace in traces.values())
    for scenario, recipe in product(plan.problems, probed):
        if (name := f"{recipe.label} in {scenario}") in writer.probes:
            continue
        trace = traces[Key(scenario, recipe.label, plan.seeds[0])]
        share = _SHARE * longest / max(trace.n_gradients, 1) / (len(plan.problems) * len(probed))
        wanted = max(share * trace.n_steps, _FEW_STEPS * min(share * trace.n_steps, 1), 1)
        grid = plan.for_method(recipe).initial_grid(scenario, recipe)
        n_steps, stepsize = min(int(wanted), _MAX_STEPS), grid[(grid.size - 1) // 3]
        with suppress(Exception):  # the real runs report it
            result = _probe(plan, scenario, recipe, trace, n_steps, stepsize)
            columns = "steps", "stepsizes", *result._metric_names  # as text, since JSON has no NaN
            writer.probes[name] = {
                key: getattr(result, key).astype(str).tolist() for key in columns
            }


def find_changed_probes(
    plan: ComparisonPlan, probes: Mapping[str, Any], traces: Mapping[Key, Trace]
) -> Iterator[str]:
    """Repeat the stored `probes`, and yield the label of each method whose curve differs."""
    for scenario, recipe in product(plan.problems, plan.recipes):
        if values := probes.get(f"{recipe.label} in {scenario}"):
            stored: Any = SimpleNamespace(**{key: np.array(x, float) for key, x in values.items()})
            run = plan, scenario, recipe, traces[Key(scenario, recipe.label, plan.seeds[0])]
            repeat = partial(_probe, *run, int(stored.steps[-1]))
            if has_changed(stored, repeat, plan.problems[scenario], recipe.label):
                yield recipe.label


def _probe(
    plan: ComparisonPlan, scenario: str, recipe: Recipe, trace: Trace, n_steps: int, stepsize: float
) -> Result:
    problem = plan.draw_problem(scenario, plan.seeds[0])
    prepared = prepare(trace, problem, sorted({0, min(n_steps, trace.n_steps)}))
    with collect_instabilities():  # the real runs report them
        return replay(
            trace, problem, stepsize, seeds=plan.seeds[0], recipe=recipe, force=True,
            prepared=replace(prepared, _stops_early=True), **plan.horizon._replay_options,
        )  # fmt: skip
