"""Warnings about fields of a user's class that a comparison replaces."""

from __future__ import annotations

from asgrad._utils.specs import is_given
from asgrad.errors import warn
from asgrad.experiments.comparison.planning.plan import ComparisonPlan
from asgrad.kernels import is_builtin
from asgrad.recipes._tuned_parameter import get_declared_ranges


def warn_of_user_fields(plan: ComparisonPlan) -> None:
    """Warn of given values that tuning replaces."""
    for recipe in plan.recipes:
        for part in (recipe.method, *recipe.stages):
            if plan.tuning_seeds and not is_builtin(type(part)):
                _warn_of_replaced_values(part, plan.n_workers)


def _warn_of_replaced_values(component: object, n_workers: int) -> None:
    for span in get_declared_ranges(component, n_workers):
        if is_given(component, span.parameter):
            warn(
                f"{type(component).__name__}: tuning replaces the given {span.parameter}; to keep "
                "it, let tuning_range return None if the field is set."
            )
