"""What `compare` is asked, checked: it becomes a `ComparisonPlan`."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

import numpy as np

from asgrad._runs.keys import Horizon
from asgrad._runs.results import Scenario
from asgrad._runs.selection import MEASURES, SelectionRule
from asgrad._utils.registry import command_prefix
from asgrad.engine.replay import replay
from asgrad.engine.replay.precompile import compile_in_background
from asgrad.engine.replay.replay import make_kernel_parameters, make_run_constants
from asgrad.engine.simulation import simulate
from asgrad.errors import (
    ArgumentTypeError,
    AsgradError,
    as_number,
    check_integer,
    safe_ndim,
    short_repr,
)
from asgrad.experiments.comparison.initial_grid import (
    check_smoothness,
    noiseless_constants,
    parse_grid,
)
from asgrad.experiments.comparison.plan import ComparisonPlan
from asgrad.methods import AnyMethod, Pure
from asgrad.problems import Problem
from asgrad.problems.base import check_problem
from asgrad.recipes import Named, Parts, Recipe, is_part, parse_recipe, recipes_of
from asgrad.theorems import Constants
from asgrad.theory import estimate_constants
from asgrad.times import AnyTimes, Fixed, parse_times

_WIDEN = 6  # stepsizes on either side of it

_FEWEST_LOOKS, _MOST_LOOKS = 20, 60


def make_plan(
    problem: Any,
    times: Any,
    methods: Any,
    *,
    grid: tuple[Any, Any, int | None],
    seeds: Any,
    horizon: tuple[Any, Any, Any],
    metric: str | None,
    window: float,
    target: Any,
    stored: Mapping[str, Any],
) -> ComparisonPlan:
    """Check what `compare` was asked; add what was asked `before` by the run that goes on.

    `grid` are its stepsizes, extra_stepsizes and widen.
    """
    stepsizes, extra_stepsizes, max_grid_extensions = grid
    if isinstance(times, Mapping) and not isinstance(problem, Mapping):
        problem = dict.fromkeys(times, problem)
    problems = _checked_problems(problem)
    times = _checked_times(times, problems)
    limits = _checked_horizon(*horizon, problems, times)
    recipes = _recipes(methods, stored.get("methods", []))
    seed_list = list(dict.fromkeys([*stored.get("seeds", []), *_checked_seeds(seeds)]))
    given, extra, are_measured = parse_grid(stepsizes, extra_stepsizes, stored)
    if max_grid_extensions is None:
        max_grid_extensions = 0 if given is not None else _WIDEN
    most_wider = check_integer("compare", "max_grid_extensions", max_grid_extensions, minimum=0)
    first = next(iter(problems.values()))
    rule = SelectionRule.of(metric, window, first.measure)
    measured = _constants(problems) if are_measured else {}
    for each in problems.values():
        if given is None and not are_measured:
            check_smoothness(each.smoothness)
        for recipe in recipes:  # a rule that needs an unknown L is refused before any work
            make_kernel_parameters(recipe, make_run_constants(each, lambda: 1, {}), each)
    with compile_in_background(first) as is_beside:
        for recipe in recipes if is_beside else ():
            with suppress(AsgradError):  # which is raised again where it is simulated in earnest
                simulate(recipe, Fixed(), n_workers=first.n_workers, steps=1)
    return ComparisonPlan(
        problems=problems,
        times=times,
        recipes=recipes,
        user_grid=given,
        extra_stepsizes=extra,
        constants=measured
        or {
            k: noiseless_constants(each.smoothness, each.n_workers) for k, each in problems.items()
        },
        all_constants=are_measured,
        max_extensions=most_wider,
        seeds=seed_list,
        horizon=limits,
        rule=rule,
        panels=[
            _panel(name, each, rule, target, given is None, measured.get(name))
            for name, each in problems.items()
        ],
    )


def _constants(problems: Mapping[str, Problem]) -> dict[str, Constants]:
    """Return the constants of every panel's problem; panels may share it."""
    found = {
        id(each): estimate_constants(each)
        for each in {id(p): p for p in problems.values()}.values()
    }
    return {name: found[id(each)] for name, each in problems.items()}


def _panel(
    name: str,
    problem: Problem,
    rule: SelectionRule,
    target: Any,
    in_units: bool,
    constants: Constants | None,
) -> Scenario:
    """Return a panel: the problem at its start, and the targets that were asked for."""
    start = initial_metrics(problem)
    if math.isnan(start[rule.measure]):
        why = f"its {rule.judged.words} is not defined."
        if rule.measure == "gradient_norm" and not problem.evaluates_gradient:
            why = "its evaluations leave it out; build it with gradient_norm=True."
        raise AsgradError(
            f"compare: best must be a measure that the problem has, got {short_repr(rule.best)}: {why}"
        )
    return Scenario(
        name=name,
        problem=str(getattr(problem, "label", problem.name)),
        smoothness=constants.smoothness if constants else float(problem.smoothness),
        smoothness_source=(
            constants.source("smoothness").how if constants else str(problem.smoothness_source)
        ),
        in_units=in_units,
        start=start,
        targets=[] if target is None else rule.checked_targets(target, start[rule.measure]),
        target_source="as given",
    )


def initial_metrics(problem: Problem) -> dict[str, float]:
    """Return every measure of the problem where runs start."""
    trace = simulate(Pure(), Fixed(), n_workers=problem.n_workers, steps=1)
    first = replay(trace, problem, 1.0, evaluations=[0])
    return {measure: float(getattr(first, measure)[0, 0]) for measure in MEASURES}


def _checked_horizon(
    steps: Any, until_time: Any, evaluations: Any, problems: Mapping[str, Problem], times: Any
) -> Horizon:
    """Return how far runs go and how often they are looked at; unless that is said, not so often
    that it takes longer than the gradients of a run in which nobody waits."""
    horizon = Horizon(steps, until_time, _MOST_LOOKS if evaluations is None else evaluations)
    horizon = horizon.checked()
    for panel, problem in problems.items():
        if evaluations is None and problem.evaluation_cost > 0:
            sized = times[panel].sized(
                Parts().code_bytes, problem.dim, np.dtype(problem.dtype).itemsize
            )
            enough = math.ceil(horizon.evaluations * problem.evaluation_cost)
            limits: Any = {"steps": horizon.steps, "until_time": horizon.until_time, "jobs": enough}
            with suppress(AsgradError):  # the runs themselves say better what is wrong
                n_used = simulate(Pure(), sized, n_workers=problem.n_workers, **limits).n_steps
                paid_for = max(int(n_used / problem.evaluation_cost), _FEWEST_LOOKS)
                horizon = replace(horizon, evaluations=min(horizon.evaluations, paid_for))
    return horizon


def _checked_problems(problem: Any) -> dict[str, Problem]:
    """Return the problems by name; a single one has none."""
    problems = dict(problem) if isinstance(problem, Mapping) else {"": problem}
    if not problems:
        raise AsgradError("compare: give at least one problem.")
    for name, each in problems.items():
        if not isinstance(name, str):
            raise ArgumentTypeError(
                f"compare: problems are named by texts, got {short_repr(name)}."
            )
        _check_printable("problem", name)
        check_problem("compare", each)
        as_number(type(each).__name__, "smoothness", each.smoothness)
    sizes = {each.n_workers for each in problems.values()}
    measures = {each.measure for each in problems.values()}
    if len(sizes) > 1 or len(measures) > 1:
        raise AsgradError(
            "compare: problems that stand side by side must have the same number of workers and "
            f"one natural measure, got {sorted(sizes)} and {sorted(measures)}."
        )
    return problems


def _checked_times(times: Any, problems: Mapping[str, Problem]) -> dict[str, AnyTimes]:
    """Return the worker times by panel: those that were given for it, or the same for all."""
    if not isinstance(times, Mapping):
        return dict.fromkeys(problems, parse_times("compare", times))
    if times.keys() != problems.keys():
        raise AsgradError(
            "compare: worker times by panel must have the names of the problems, "
            f"{', '.join(problems)}; got {', '.join(map(str, times))}."
        )
    return {panel: parse_times("compare", times[panel]) for panel in problems}


def parse_methods(owner: str, methods: Any) -> list[Recipe]:
    """Return the recipes that an argument is: one, or a list of them."""
    one = isinstance(methods, str | AnyMethod | Parts | Named) or (
        isinstance(methods, tuple) and any(is_part(each) for each in methods)
    )
    try:
        several = [methods] if one else list(methods)
    except TypeError:
        raise ArgumentTypeError(
            f"{owner}: methods must be a list of methods, got {short_repr(methods)}."
        ) from None
    return [recipe for said in several for recipe in recipes_of(owner, said)]


def _recipes(methods: Any, before: Sequence[str]) -> list[Recipe]:
    """Return the recipes, those of the run that goes on first."""
    asked = parse_methods("compare", methods)
    new = {recipe.label: recipe for recipe in asked}
    if len(new) < len(asked):
        labels = [recipe.label for recipe in asked]
        twice = next(label for label in labels if labels.count(label) > 1)
        raise AsgradError(
            f"compare: method {twice!r} is given twice, if need be with parameters that are so by "
            "default; give each once. One of your own with parameters must be a dataclass, or have "
            "a name for each."
        )
    found = []
    for label in before:
        try:
            found.append(new.pop(label) if label in new else parse_recipe("compare", label))
        except AsgradError as error:
            files = (
                f", or name its file: {command_prefix()} ..."
                if "--with" in command_prefix()
                else "."
            )
            raise AsgradError(
                f"compare: the run that goes on has the method {label!r}, which is none of "
                f"asgrad's; give it again among the methods{files}"
            ) from error
    found += new.values()
    for recipe in found:
        _check_printable("method", recipe.label)
    if not found:
        raise AsgradError("compare: give at least one method.")
    return found


def _check_printable(what: str, name: str) -> None:
    """Refuse a name that would break tables and files."""
    if not name.isprintable():
        raise AsgradError(
            f"compare: a {what}'s name must be in one line and of signs that can be printed, got "
            f"{short_repr(name)}."
        )


def _checked_seeds(seeds: int | Sequence[int]) -> list[int]:
    """Return the seeds as a list, checked."""
    if not isinstance(seeds, str) and safe_ndim(seeds) == 1:
        found = [
            check_integer("compare", "seed", seed, minimum=0) for seed in np.asarray(seeds).tolist()
        ]
        if not found or len(set(found)) < len(found):
            raise AsgradError(
                f"compare: give at least one seed, each only once, got {short_repr(found)}."
            )
        return found
    return list(range(check_integer("compare", "seeds", seeds, minimum=1, maximum=10**6)))
