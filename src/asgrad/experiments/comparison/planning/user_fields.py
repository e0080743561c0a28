"""Checks of the fields of a user's class, which label the results of a comparison."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from asgrad._base.contents import ChangeDetector
from asgrad._base.specs import get_fields, is_given
from asgrad.errors import AsgradError, warn
from asgrad.experiments.comparison.planning.plan import ComparisonPlan
from asgrad.kernels import is_builtin
from asgrad.methods.recipes.tuned_parameter import get_declared_ranges


def warn_of_user_fields(plan: ComparisonPlan) -> None:
    """Warn of given values that tuning replaces."""
    for recipe in plan.recipes:
        for part in (recipe.method, *recipe.stages):
            if plan.tuning_seeds and not is_builtin(type(part)):
                _warn_of_replaced_values(part, plan.n_workers)


@contextmanager
def guard_fields(plan: ComparisonPlan) -> Iterator[None]:
    """Raise if hooks change a field during the block, because results are looked up by label."""
    parts: list[Any] = [part for times in plan.times.values() for part in times.components]
    parts += [part for each in plan.recipes for part in (each.named, each.method, *each.stages)]
    detectors = [
        (type(part).__name__, ChangeDetector(partial(_read_fields, part)))
        for part in parts
        if not is_builtin(type(part))
    ]
    try:
        yield
    finally:  # the block may have ended with a KeyError
        for caller, detector in detectors:
            if name := detector.find_change():
                raise AsgradError(
                    f"{caller}: the run changed the field {name}, but fields are parameters and "
                    "label the results; keep state in an attribute without a type annotation."
                )


def _read_fields(part: object) -> dict[str, object]:
    return {field.name: getattr(part, field.name) for field in get_fields(part) if field.init}


def _warn_of_replaced_values(component: object, n_workers: int) -> None:
    for span in get_declared_ranges(component, n_workers):
        if is_given(component, span.parameter):
            warn(
                f"{type(component).__name__}: tuning replaces the given {span.parameter}; to keep "
                "it, let tuning_range return None if the field is set."
            )
