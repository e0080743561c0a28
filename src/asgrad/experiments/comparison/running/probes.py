"""Probes: the first steps of users' code, which reveal some changes that no digest can see."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import product
from typing import Any

import numpy as np

from asgrad._base.instability import collect_instabilities
from asgrad.engine.replay import Result, prepare, replay
from asgrad.errors import warn
from asgrad.experiments.comparison.measuring.lanes import Key
from asgrad.experiments.comparison.planning.plan import ComparisonPlan
from asgrad.experiments.comparison.running.code_record import SHARED
from asgrad.experiments.comparison.storage.writer import ComparisonWriter
from asgrad.methods.recipes import Recipe
from asgrad.problems.base import Problem
from asgrad.problems.scoring import scores_model
from asgrad.trace import Trace

_SHARE = 0.05  # of one run, for all probes
_MAX_STEPS = 32
_FEW_STEPS = 4  # may take that many times the share, because delays and momentum need two steps
_ROUNDING = 100  # machine epsilons; other processors and batches sum in another order
_AMPLIFICATION = 30  # an edit changes a curve this many times as much as rounding does
_FLIPPED_SHARE = 0.01  # of the predictions, by rounding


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
        if stored := probes.get(f"{recipe.label} in {scenario}"):
            run = plan, scenario, recipe, traces[Key(scenario, recipe.label, plan.seeds[0])]
            repeat = partial(_probe, *run, int(stored["steps"][-1]))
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


def has_changed(
    stored: Mapping[str, Any], repeat: Callable[[float], Result], problem: Problem, label: str
) -> bool:
    """Return True if ``repeat(stepsize)`` differs from `stored` by more than on another device."""
    curves = {name: np.array(values, float) for name, values in stored.items()}
    steps, (stepsize,) = curves.pop("steps"), curves.pop("stepsizes")
    metrics = [name for name, curve in curves.items() if np.isfinite(curve[0, 0])]

    def read(columns: Mapping[str, Any]) -> np.ndarray:
        return np.array([columns[name][:, 0] for name in metrics], ndmin=2)

    if not np.array_equal((result := repeat(stepsize)).steps, steps):
        return True
    expected, fresh = read(curves), read(vars(result))
    error, size = _measure_gap(fresh, expected), np.abs(np.nan_to_num(expected, posinf=0))
    rounding = _ROUNDING * float(np.finfo(problem.dtype).eps)
    tolerance = rounding * np.maximum(size, size[:, :1])
    tolerance += rounding**0.5 * np.fmax.accumulate(np.abs(expected - expected[:, :1]), axis=1)
    ranges = {"accuracy": 1.0}
    is_precise = scores_model(problem) and problem.dtype == "float64"  # a gap spans many decades
    if (score := problem._own_metric) and not is_precise:  # it may count predictions, in any unit
        ranges[score._column] = np.nanmax(np.abs(curves[score._column]))
    for name in ranges.keys() & metrics:
        tolerance[metrics.index(name)] += _FLIPPED_SHARE * ranges[name]
    if (error <= tolerance).all():
        return False
    noise = _measure_gap(fresh, read(vars(repeat(stepsize))))
    if (score and score._is_random) or (noise > tolerance).any():
        hint = "take all randomness from rng"
        if problem._is_on_accelerator:
            hint = "this is usual on a GPU without deterministic algorithms"
        warn(
            f"compare: two runs of {label} with one seed differ, so resuming cannot notice "
            f"a changed file or library; {hint}."
        )
        return False
    # Large stepsizes and encoders can amplify rounding errors without bound.
    nearby = read(vars(repeat(stepsize * (1 - rounding))))
    sensitivity = np.maximum.accumulate(_measure_gap(fresh, nearby), axis=1)
    return bool((error > tolerance + _AMPLIFICATION * sensitivity).any())


def _measure_gap(curves: np.ndarray, others: np.ndarray) -> np.ndarray:
    """Return the absolute differences: 0 where both have diverged, and infinity where one has."""
    gap = np.abs(np.nan_to_num(curves, posinf=0) - np.nan_to_num(others, posinf=0))
    return np.where(np.isfinite(curves) == np.isfinite(others), gap, np.inf)
