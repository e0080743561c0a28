"""Detecting that the user's code was edited after a resumed comparison stored its results.

A hash of the source would miss helper functions and global variables, and would reject an edited
comment. The starts of a few stored runs are therefore computed again.

The first evaluation of a run may be too late for a short job, or use a subsample. An unfinished
comparison therefore also stores probes: the metrics after a few steps of each user-defined recipe.
"""

from __future__ import annotations

import re
from ast import literal_eval
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from itertools import islice, product
from types import SimpleNamespace
from typing import Any

import numpy as np

from asgrad._base.instability import collect_instabilities
from asgrad._base.named_function import NamedFunction
from asgrad.engine.replay import Result, prepare, replay
from asgrad.engine.replay.metrics import METRICS
from asgrad.errors import AsgradError, warn
from asgrad.experiments.comparison.measuring.horizon import Horizon
from asgrad.experiments.comparison.measuring.lanes import Key
from asgrad.experiments.comparison.planning.plan import ComparisonPlan
from asgrad.experiments.comparison.running.simulation import Simulator
from asgrad.experiments.comparison.storage.writer import (
    AFTER_UPGRADE_OR_EDIT,
    ComparisonWriter,
)
from asgrad.experiments.comparison.variants.momentum import (
    DELAYED,
    EVERY,
    MOMENTA,
    WORKER,
    get_schedule_label,
    set_tuned_parameter,
)
from asgrad.experiments.comparison.variants.parameters import ParameterSpace
from asgrad.kernels import is_builtin
from asgrad.methods.parts.encoders import PrivateMomentum
from asgrad.methods.parts.optimizers import DelayedNesterov
from asgrad.methods.recipes import Recipe
from asgrad.problems.base import CompiledProblem, Problem
from asgrad.problems.scoring import scores_model
from asgrad.trace import Trace

_RUN_LABEL = re.compile(r"(?P<recipe>.+)@(?P<length>[\d.e+-]+)/(?P<evaluations>\d+)")
_NUMBER = re.compile(r"(?<=[=:])-?(?:0|[1-9]\d*)(?:\.\d*)?(?:e[+-]?\d+)?")
_N_RUNS = 3  # with different parameters, because one value may leave code or workers unused
_RUN_SHARE, _PROBE_SHARE = 0.25, 0.05  # of one run, for all stored starts and for all probes
_PROBE_STEPS = 32
_FEW_STEPS = 4  # may take that many times the share, because delays and momentum need two steps
_FEW_GRADIENTS = 64  # that may always be repeated, so that slow workers appear in short runs
_ROUNDING = 100  # machine epsilons; other processors and batches sum in another order
_AMPLIFICATION = 30  # an edit changes a curve this many times as much as rounding does
_FLIPPED_SHARE = 0.01  # of the predictions, by rounding


def check_code_is_unchanged(
    plan: ComparisonPlan, writer: ComparisonWriter, traces: Mapping[Key, Trace]
) -> None:
    """Raise if a user-defined problem or recipe no longer gives the results that `writer` holds.

    `traces` are those of the methods as they were given, on the reporting seeds.
    """
    for suspects, recipe, curves, trace, problem in _list_checks(plan, writer, traces):
        if not _has_changed(curves, trace, problem, recipe, **plan.horizon._replay_options):
            continue
        code = f"the code of {' or '.join(suspects)}"
        finding = f"{recipe.label} gives a different curve than in the stored run"
        raise AsgradError(
            f"compare: cannot resume {writer.target}: {code} has changed, since {finding}. "
            f"{AFTER_UPGRADE_OR_EDIT}."
        )


def record_probes(
    plan: ComparisonPlan, writer: ComparisonWriter, traces: Mapping[Key, Trace]
) -> None:
    """Give `writer` the probes of `plan`. Those that resuming has just checked are kept."""
    probes = list(_list_probes(plan, writer))
    n_gradients = max(trace.n_gradients for trace in traces.values())
    for _, key, recipe, stored in probes:
        trace, problem = traces[key], plan.draw_problem(key.scenario, key.seed)
        n_steps = _count_probe_steps(trace, n_gradients / len(probes))
        grid = plan.for_method(recipe).initial_grid(key.scenario, recipe)
        with suppress(Exception), collect_instabilities():  # the real runs report both
            if not stored:
                prepared = replace(prepare(trace, problem, [0, n_steps]), _stops_early=True)
                result = replay(
                    trace, problem, grid[(grid.size - 1) // 3], seeds=key.seed, recipe=recipe,
                    prepared=prepared, force=True, **plan.horizon._replay_options,
                )  # fmt: skip
                # JSON has no NaN.
                stored = {name: x.astype(str).tolist() for name, x in _cut(result, 2).items()}
            writer.probes[f"{key.method} in {key.scenario}"] = stored


def _count_probe_steps(trace: Trace, n_gradients: float) -> int:
    """Return the steps of a probe whose part of the longest run is `n_gradients`."""
    n_steps = trace.n_steps * n_gradients / max(trace.n_gradients, 1)
    wanted = max(_PROBE_SHARE * n_steps, min(_FEW_STEPS, _FEW_STEPS * _PROBE_SHARE * n_steps), 1)
    return min(int(wanted), _PROBE_STEPS, trace.n_steps)


def _list_probes(
    plan: ComparisonPlan, writer: ComparisonWriter
) -> Iterator[tuple[list[str], Key, Recipe, dict[str, Any] | None]]:
    """Yield each probe's code, key and recipe, and its stored values if results depend on them."""
    for scenario, problem in plan.problems.items():
        keys = [key for key in writer.cached if key.scenario == scenario]
        keys = [key._replace(method=re.sub("(/loss)?/sampled$", "", key.method)) for key in keys]
        own = _name_problem_code(problem)
        builtin = [recipe for recipe in plan.recipes if own and not _name_user_code(recipe)]
        for recipe in [*builtin[:1], *filter(_name_user_code, plan.recipes)]:
            names = _name_user_code(recipe)
            is_used = any(_find_runs(plan, scenario, recipe, keys)) if names else bool(keys)
            stored = writer.metadata.get("probes", {}).get(f"{recipe.label} in {scenario}")
            key = Key(scenario, recipe.label, plan.seeds[0])
            yield [*names, *own], key, recipe, stored if is_used else None


def _list_checks(
    plan: ComparisonPlan, writer: ComparisonWriter, traces: Mapping[Key, Trace]
) -> Iterator[tuple[list[str], Recipe, Any, Trace, Problem]]:
    """Yield the probes, and the starts of stored runs that fit or whose code has no other check."""
    checked = set()
    for suspects, key, recipe, stored in _list_probes(plan, writer):
        if stored:
            checked.add((key.scenario, *suspects))
            curves = SimpleNamespace(**{name: np.array(x, float) for name, x in stored.items()})
            yield suspects, recipe, curves, traces[key], plan.draw_problem(key.scenario, key.seed)
    runs = list(_select_runs(plan, writer.cached))
    budget = left = max(
        _RUN_SHARE, _FEW_GRADIENTS / max(1, *(t.n_gradients for t in traces.values()))
    )
    simulator = Simulator(plan, force=True)
    for suspects, key, recipe, horizon in runs:
        shares = writer.cached[key].steps / max(writer.cached[key].steps[-1], 1)
        n_fitting = int(np.count_nonzero(shares <= budget / len(runs)))
        last = max(n_fitting - 1, int(np.argmax(shares > 0)))
        if shares[last] > left and (key.scenario, *suspects) in checked:
            continue
        left -= shares[last]
        checked.add((key.scenario, *suspects))
        problem = plan.draw_problem(key.scenario, key.seed, plan.get_validation(recipe, key.seed))
        trace = (
            traces[key] if key in traces else simulator.get(key.scenario, recipe, key.seed, horizon)
        )
        yield (
            suspects,
            recipe,
            SimpleNamespace(**_cut(writer.cached[key], last + 1)),
            trace,
            problem,
        )


def _cut(result: Result, n_evaluations: int) -> dict[str, np.ndarray]:
    """Return what `_has_changed` reads of the first evaluations of `result`."""
    start = {name: getattr(result, name)[:n_evaluations] for name in ("steps", *METRICS)}
    return start | {"stepsizes": result.stepsizes, "seeds": result.seeds}


def _select_runs(
    plan: ComparisonPlan, stored: Mapping[Key, Result]
) -> Iterator[tuple[list[str], Key, Recipe, Horizon]]:
    """Yield stored runs of each user-defined problem and recipe, after the names of its code."""
    for scenario, problem in plan.problems.items():
        keys = [key for key in stored if key.scenario == scenario]
        keys.sort(key=lambda key: (key.seed in plan.tuning_seeds, -stored[key].steps[-1]))
        own = _name_problem_code(problem)
        n_left = _N_RUNS if own else 0
        # Built-in recipes come first, so that an edited problem is told from an edited method.
        for given in sorted(plan.recipes, key=_name_user_code):
            names = _name_user_code(given)
            runs = _find_runs(plan, scenario, given, keys)
            for run in islice(runs, _N_RUNS if names else max(n_left, 0)):
                yield [*names, *own], *run
                n_left -= 1


def _name_problem_code(problem: Problem) -> list[str]:
    is_own = not (isinstance(problem, CompiledProblem) and is_builtin(type(problem)))
    return ["the problem"] * is_own + ["the metric"] * bool(problem._own_metric)


def _name_user_code(recipe: Recipe) -> list[str]:
    """Return the names of the components that are user-defined or hold a user's function."""
    names = [
        type(component).__name__
        for component in (recipe.named, recipe.method, *recipe.stages)
        if component is not None and (not is_builtin(type(component)) or _holds_function(component))
    ]
    return [*names, *map(str, recipe.builds)]


def _holds_function(component: object) -> bool:
    return any(callable(x) and not isinstance(x, NamedFunction) for x in vars(component).values())


def _find_runs(
    plan: ComparisonPlan, scenario: str, given: Recipe, keys: list[Key]
) -> Iterator[tuple[Key, Recipe, Horizon]]:
    """Yield the first fully evaluated run among `keys` for each tuned form of `given`."""
    space = plan.get_parameters(scenario, given)
    tried, found = set(), set()
    for key in keys:
        validation = plan.get_validation(given, key.seed)
        suffix = validation.suffix if validation else ""
        label = key.method.removesuffix(suffix)
        horizon = plan.horizon
        if key.seed in plan.tuning_seeds and (match := _RUN_LABEL.fullmatch(label)):
            label = match["recipe"]
            horizon = replace(horizon, evaluations=int(match["evaluations"]))
            if horizon.until_time:
                horizon = replace(horizon, until_time=float(match["length"]))
            if horizon.run_label(label) + suffix != key.method:
                continue
        if label not in tried and (recipe := _find_tuned(given, _list_names(space, label), label)):
            # Another momentum uses the same code and workers, and so adds nothing to the check.
            if (schedule := get_schedule_label(recipe)) not in found:
                yield key, recipe, horizon
            found.add(schedule)
        tried.add(label)


def _list_names(space: ParameterSpace, label: str) -> list[str]:
    """Return the names of the tuned parameters, with the form of momentum that `label` has."""
    names = [span.parameter for span in space.ranges]
    forms = {PrivateMomentum.name: [WORKER], DelayedNesterov.name: [DELAYED, EVERY]}
    for part, form in forms.items():
        if space.has_forms and f"+{part}" in label:
            return [*names[:-1], *form]
    return names


def _find_tuned(given: Recipe, names: list[str], label: str) -> Recipe | None:
    """Return `given` with those values of its tuned parameters `names` that give it `label`.

    The label cannot be parsed, because a class that is defined in Python need not be registered.
    """
    numbers = [*map(literal_eval, set(_NUMBER.findall(label))), MOMENTA[-1]]  # labels omit that one
    for values in product([None, *numbers], repeat=len(names)):
        recipe = given
        with suppress(Exception):  # a user's class may reject the value of another parameter
            for name, value in zip(names, values, strict=True):
                recipe = recipe if value is None else set_tuned_parameter(recipe, name, value)
            if recipe.label == label:
                return recipe
    return None


def _has_changed(
    stored: Result, trace: Trace, problem: Problem, recipe: Recipe, **options: Any
) -> bool:
    """Return True if the best curve of `stored` differs from its replay by more than rounding."""
    steps, index = np.unique(stored.steps.astype(int), return_inverse=True)
    if steps[-1] > trace.n_steps:
        return True
    lane = np.argsort(stored.loss[-1])[0]
    metrics = [name for name in METRICS if np.isfinite(getattr(stored, name)[0, lane])]
    expected = np.array([getattr(stored, name)[:, lane] for name in metrics], ndmin=2)

    def compute(factor: float, on_host: bool = False) -> np.ndarray:
        prepared = prepare(trace, problem, steps.tolist())
        result = replay(
            trace,
            problem,
            factor * stored.stepsizes[lane],
            seeds=int(stored.seeds[lane]),
            recipe=recipe,
            prepared=replace(prepared, _stops_early=True, _ignores_torch_steps=on_host),
            force=True,
            **options,
        )
        return np.array([getattr(result, name)[index, 0] for name in metrics], ndmin=2)

    rounding = _ROUNDING * float(np.finfo(problem.dtype).eps)
    progress = np.fmax.accumulate(np.abs(expected - expected[:, :1]), axis=1)
    tolerance = rounding**0.5 * progress + rounding * np.abs(expected[:, :1])
    ranges = {"accuracy": 1.0}
    is_precise = scores_model(problem) and problem.dtype == "float64"  # a gap spans many decades
    if (score := problem._own_metric) and not is_precise:  # it may count predictions, in any unit
        ranges[score._column] = np.nanmax(np.abs(getattr(stored, score._column)[:, lane]))
    for name in ranges.keys() & metrics:
        tolerance[metrics.index(name)] += _FLIPPED_SHARE * ranges[name]
    fresh = compute(1)
    error = _measure_gap(fresh, expected)
    if (error <= tolerance).all():
        return False
    # Encoders amplify rounding, and the stored run may have taken its steps on the host.
    if problem._has_torch_steps and (_measure_gap(compute(1, True), expected) <= tolerance).all():
        return False
    if (score and score._is_random) or (_measure_gap(fresh, compute(1)) > tolerance).any():
        hint = "take all randomness from rng"
        if problem._is_on_accelerator:
            hint = "this is usual on a GPU without deterministic algorithms"
        warn(
            f"compare: two runs of {recipe.label} with one seed differ, so resuming cannot notice "
            f"edited code; {hint}."
        )
        return False
    # Large stepsizes can amplify rounding errors without bound.
    sensitivity = np.maximum.accumulate(_measure_gap(fresh, compute(1 - rounding)), axis=1)
    return bool((error > tolerance + _AMPLIFICATION * sensitivity).any())


def _measure_gap(curves: np.ndarray, others: np.ndarray) -> np.ndarray:
    """Return the absolute differences: 0 where both have diverged, and infinity where one has."""
    gap = np.abs(np.nan_to_num(curves, posinf=0) - np.nan_to_num(others, posinf=0))
    return np.where(np.isfinite(curves) == np.isfinite(others), gap, np.inf)
