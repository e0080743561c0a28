"""Labels of releases up to 0.5.0, which had the values that a run left in a method's fields."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from copy import copy
from dataclasses import is_dataclass, replace

from asgrad._utils._run_state import CHANGED, LAST_RUN
from asgrad._utils.specs import label_name
from asgrad.errors import warn
from asgrad.methods import AnyMethod, Method
from asgrad.recipes.base import Recipe


def list_used(method: AnyMethod, n_workers: int) -> list[AnyMethod]:
    """Return copies of `method` whose parameters are what its last run, or `start`, leaves."""
    if Method not in type(method).__mro__ or not is_dataclass(type(method)):
        return []
    started = copy(method)
    with suppress(Exception):  # the run reports it
        started.begin(n_workers, 0)
    copies = [started, copy(method)]
    for item in copies:
        vars(item).pop(LAST_RUN, None)
        vars(item).pop(CHANGED, None)
    return copies


def match_used(recipes: list[Recipe], labels: Collection[str], n_workers: int) -> list[Recipe]:
    """Return `recipes`, each with a method of `list_used` if only that has one of the `labels`."""
    free = set(labels) - {recipe.label for recipe in recipes}
    return [item if item.label in labels else _match(item, free, n_workers) for item in recipes]


def _match(recipe: Recipe, labels: Collection[str], n_workers: int) -> Recipe:
    if not any(text.startswith(f"{label_name(recipe.method)}:") for text in labels):
        return recipe
    for method in list_used(recipe.method, n_workers):
        if (used := replace(recipe, method=method)).label in labels:
            warn(
                f"the stored run has {used.label}, which is {recipe.label} after a run has set "
                "its fields; it is taken to be that recipe."
            )
            return used
    return recipe
