"""Which methods of a comparison take sparse steps, and what it says about the others."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from asgrad.engine.replay.sparse_support import (
    AVERAGE,
    describe_average_cost,
    describe_l2_cost,
    describe_momentum_cost,
    find_recipe_obstacle,
    warn_of_dense_steps,
)
from asgrad.methods.recipes import Recipe
from asgrad.problems import Problem
from asgrad.problems.linear.sparsity import has_lazy_l2, prefers_sparse_steps, reject_lazy_l2


def takes_sparse_steps(problem: Problem, recipe: Recipe) -> bool:
    """Return True if the replays of `recipe` are expected to take sparse steps."""
    return prefers_sparse_steps(problem) and not find_recipe_obstacle(problem, recipe)


def check_sparse_steps(
    problems: Collection[Problem],
    recipes: Sequence[Recipe],
    with_momentum: Collection[str] | None,
    average: bool,
) -> None:
    """Reject the recipes that "lazy-l2" does not support, or warn of avoidable dense steps.

    `with_momentum` holds the labels of those that get momentum; None without `tune_momentum`.
    """
    for problem in filter(has_lazy_l2, problems):
        reject_lazy_l2("compare", problem, "" if with_momentum is None else "tune_momentum")
        reject_lazy_l2("compare", problem, AVERAGE if average else "")
        obstacles = _find_obstacles(problem, recipes).items()
        reject_lazy_l2("compare", problem, ", ".join(f"{name} ({why})" for name, why in obstacles))
    tuned = [recipe for recipe in recipes if recipe.label in (with_momentum or ())]
    is_costly = any(len(_find_obstacles(problem, tuned)) < len(tuned) for problem in problems)
    describe = describe_momentum_cost if is_costly else describe_l2_cost
    describe = describe_average_cost if average else describe
    if advised := [problem for problem in problems if describe(problem)]:
        unsupported = list(_find_obstacles(advised[0], recipes))
        if len(unsupported) < len(recipes):
            needs_lazy_l2 = not prefers_sparse_steps(advised[0])
            named = unsupported if needs_lazy_l2 else ()
            warn_of_dense_steps("compare", describe(advised[0]), named)


def _find_obstacles(problem: Problem, recipes: Sequence[Recipe]) -> dict[str, str]:
    return {r.label: why for r in recipes if (why := find_recipe_obstacle(problem, r))}
