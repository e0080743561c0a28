"""The recipes behind stored labels that mean something else when a user writes them today.

There is one: up to release 414abba2, `fadas:rule=authors` had β₂ = 0.999. It now selects 0.99, and
its label states that. A stored label without `decay` therefore always means 0.999.
"""

from __future__ import annotations

from collections.abc import Collection
from copy import copy
from dataclasses import replace

from asgrad.errors import warn
from asgrad.recipes.base import Recipe
from asgrad.recipes.federated import AUTHORS_DECAY, DEFAULT_DECAY, FADAS


def as_stored(recipe: Recipe, labels: Collection[str]) -> Recipe:
    """Return the earlier form of `recipe` if its label is among the stored `labels`.

    Otherwise return `recipe`. The earlier form has the stored label and the stored meaning.
    """
    named = recipe.named
    if not isinstance(named, FADAS) or named.rule != "authors" or recipe.label in labels:
        return recipe
    if named.decay not in (AUTHORS_DECAY, DEFAULT_DECAY):
        return recipe
    old = copy(named)
    object.__setattr__(old, "decay", None)  # the constructor would fill in today's default
    forms = [replace(recipe, named=old)]  # for a label that lists its own optimizer
    if recipe.optimizer == named.recipe.optimizer:
        forms.append(replace(recipe, named=old, optimizer=old.recipe.optimizer))
    return next((form for form in forms if form.label in labels), recipe)


def as_resumed(recipe: Recipe, labels: Collection[str]) -> Recipe:
    """Return `as_stored(recipe, labels)`, and warn if it computes differently from `recipe`."""
    stored = as_stored(recipe, labels)
    if stored != recipe:
        warn(
            f"the resumed run has {stored.label} of an earlier release, and continues with its "
            f"decay={DEFAULT_DECAY}. Start a new run to use the authors' decay={AUTHORS_DECAY}."
        )
    return stored
