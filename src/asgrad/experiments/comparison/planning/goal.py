"""What a comparison ranks: its metric, its targets and its baseline."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from asgrad._base.defaults import is_default
from asgrad.engine.replay.preparation import resolve_dtype
from asgrad.errors import ArgumentTypeError, AsgradError, check_choice, short_repr
from asgrad.experiments.comparison.findings.records import Scenario
from asgrad.experiments.comparison.measuring.horizon import Horizon
from asgrad.experiments.comparison.measuring.selection import BASELINE, SUSTAINED, SelectionRule
from asgrad.experiments.comparison.measuring.subsample import evaluate_model
from asgrad.experiments.comparison.settings import AUTO, ComparisonSettings
from asgrad.experiments.comparison.validation import as_stored
from asgrad.experiments.comparison.variants.client_recipes import as_given
from asgrad.kernels import is_builtin
from asgrad.methods import Sync
from asgrad.methods.recipes import FedAvg, FedProx, Recipe, parse_recipe
from asgrad.methods.theorems import Constants
from asgrad.problems import Problem
from asgrad.problems.description import describe_with_split
from asgrad.problems.from_functions import FunctionProblem
from asgrad.problems.scoring import make_predictor, scores_model, without_model_score

AS_GIVEN = "as given"
"""The source of a target that the user gave."""


def inherit_goal(settings: ComparisonSettings, stored: Mapping[str, Any]) -> ComparisonSettings:
    """Return `settings` with what the resumed run ranked, unless given.

    A numeric target belongs to its metric, so it is not kept for another one.
    """
    goal = stored.get("goal", {})
    metric = goal.get("metric") if settings.metric is None else settings.metric
    is_same = _get_measure(settings, metric) == _get_measure(settings, goal.get("metric"))
    if settings.target is None and (is_same or goal.get("target") == AUTO):
        settings = replace(settings, target=goal.get("target"))
    settings = replace(settings, metric=metric)
    if is_default(settings.window):
        settings = replace(settings, window=stored.get("window", settings.window))
    return replace(settings, baseline=settings.baseline or goal.get("baseline"))


def _get_measure(settings: ComparisonSettings, metric: object) -> object:
    """Return the name of the quantity to which a target refers under the argument `metric`."""
    if isinstance(metric, str) and not metric.endswith("_target"):
        return metric
    # The fingerprints check that a user's own metric is the stored one.
    problems = settings.problem if isinstance(settings.problem, Mapping) else {"": settings.problem}
    return getattr(next(iter(problems.values()), None), "default_metric", None)


def describe_goal(settings: ComparisonSettings, scenario: Scenario) -> dict[str, Any]:
    """Return the given arguments that `inherit_goal` reads, in the form of run.json."""
    goal = {
        "metric": None if scenario.score_name else settings.metric,
        "score": scenario.score_name,
        "scores_model": scenario.scores_model,
        "target": AUTO if isinstance(settings.target, str) else scenario.targets,
        "baseline": settings.baseline and scenario.baseline,
    }
    return {name: value for name, value in goal.items() if value}


def make_rule(
    settings: ComparisonSettings, problem: Problem, is_grid: bool, horizon: Horizon
) -> SelectionRule:
    """Return what is tuned and ranked. The user's `window` is a share of the budget."""
    rule = SelectionRule.parse(settings.metric, settings.window, problem.default_metric)
    if not is_grid and not rule.by_time and not settings.ranks_final_value:
        rule = replace(rule, criterion=SUSTAINED)
    return replace(
        rule,
        window=horizon.evaluation_share(rule.window),
        interpolates=not is_grid,
        is_strict=not is_grid,
    )


def find_label(argument: str, method: object, recipes: Sequence[Recipe]) -> str:
    """Return the label of the one of `recipes` that `method`, a recipe in any form, names."""
    labels = [recipe.label for recipe in recipes]
    if method not in labels:
        with suppress(AsgradError):
            method = as_stored(parse_recipe("compare", method), labels).label
    return check_choice(f"method in {argument}", method, labels)


def choose_baseline(given: object, recipes: Sequence[Recipe], is_grid: bool) -> str:
    """Return the label of the `given` baseline, or of the plainest synchronous method."""
    if given is not None:
        return find_label("baseline", given, recipes)
    synchronous = [r.label for r in recipes if _is_synchronous(r) and not is_grid]

    def order(label: str) -> tuple[object, ...]:
        return label != BASELINE, not label.startswith("fedavg"), len(label), label

    return min(synchronous, key=order, default=BASELINE)


def _is_synchronous(recipe: Recipe) -> bool:
    """Return True if `recipe` has the rounds of `sync`, possibly over sampled clients."""
    return type(as_given(recipe).method) is Sync or isinstance(recipe.named, FedAvg | FedProx)


def make_scenario(
    name: str,
    problem: Problem,
    settings: ComparisonSettings,
    rule: SelectionRule,
    is_grid: bool,
    constants: Constants | None,
    *,
    baseline: str,
    in_units: bool,
) -> Scenario:
    """Build a scenario from the problem's initial metrics and the requested targets."""
    start = evaluate_model(problem)
    is_users = isinstance(problem, FunctionProblem) or not is_builtin(type(problem))
    has_test_set = not math.isnan(start["test_loss"])
    score_name = ""
    if score := problem._own_metric:
        score_name = score.name
        has_test_set = make_predictor("compare", problem, score).is_test
        if scores_model(problem):
            has_test_set = not math.isnan(evaluate_model(without_model_score(problem))["test_loss"])
        if math.isnan(start[rule.metric_name]):
            raise AsgradError(
                f"compare: the metric {score_name!r} must be finite at the initial model."
            )
    if math.isnan(start[rule.metric_name]):
        reason = f"its {rule.metric.words} is not defined."
        if rule.metric_name == "accuracy" and problem.name == "torch":
            reason += (
                " The targets must be classes, and the module must return the logits from which "
                "the loss is computed, batch first and one set per label, as a tensor or as "
                "outputs.logits."
            )
        if rule.metric_name == "gradient_norm" and not problem.evaluates_gradient:
            option = (
                "full_gradient=" if isinstance(problem, FunctionProblem) else "gradient_norm=True"
            )
            reason = f"its evaluations omit the gradient norm; build it with {option}."
        raise AsgradError(
            "compare: metric must be one that the problem evaluates, got "
            f"{short_repr(rule.metric_name)}: {reason}"
        )
    targets = []
    if not isinstance(settings.target, str | None):
        targets = rule.checked_targets(
            settings.target,
            start[rule.metric_name],
            is_fraction=not is_users,
            score_name=score_name,
        )
    elif settings.target not in (AUTO, None):
        raise ArgumentTypeError(
            f"compare: target must be a number, a list of numbers or {AUTO!r}, got "
            f"{short_repr(settings.target)}."
        )
    smoothness = constants.smoothness if constants else float(problem.smoothness)
    without_test_set = "" if is_users else "training"
    return Scenario(
        name=name,
        problem=describe_with_split(problem),
        smoothness=smoothness,
        smoothness_source=(
            constants.source("smoothness").how if constants else str(problem.smoothness_source)
        ),
        in_units=in_units and not math.isnan(smoothness),
        redraw_note="" if is_grid else problem.redraw_note,
        start=start,
        targets=targets,
        target_source="none" if settings.tuning_runs and not targets else AS_GIVEN,
        target_metric=rule.metric_name,
        baseline=baseline,
        warnings=list(filter(None, problem._caveats)),
        is_target_requested=is_grid or not settings.ranks_final_value,
        accuracy_data="test" if has_test_set else without_test_set,
        scores_model=scores_model(problem),
        score_name=score_name,
        _dtype=resolve_dtype(problem, None),
    )
