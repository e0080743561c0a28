"""Named recipes, and unique labels for recipes whose functions share a name."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from asgrad._base.component import replace_keeping
from asgrad._base.named_function import NamedFunction, find_functions
from asgrad._base.specs import ADDRESS, format_value
from asgrad.errors import AsgradError, check_type
from asgrad.experiments.comparison.variants.client_recipes import ClientRecipe, as_given, get_title
from asgrad.methods import Sync
from asgrad.methods.recipes import Recipe
from asgrad.methods.recipes.round_length import find_steps, has_derived_length, has_omitted_steps
from asgrad.methods.recipes.tuning_ranges import spell_out

NAMES = "names"
"""The key of the stored request that has the full label of each named recipe."""


def name_recipes(caller: str, names: Sequence[str], recipes: Sequence[Recipe]) -> list[Recipe]:
    """Return `recipes` with `names` as their labels. Runs are stored under both."""
    for name, recipe in zip(names, recipes, strict=True):
        check_type(caller, "a name in methods", name, str, "'DiLoCo'")
        others = [other.label for other in recipes if other is not recipe]
        if recipe.label in others:
            raise AsgradError(f"{caller}: {name!r} has the recipe of another name; list it once.")
        if not name.strip() or name in others or (name == Sync.name and recipe.method != Sync()):
            raise AsgradError(
                f"{caller}: {name!r} cannot name {recipe.label}; choose another name."
            )
    return list(map(with_name, recipes, names, strict=True))


def with_name(recipe: Recipe, name: str) -> Recipe:
    """Return an ordinary `recipe` with the label `name`."""
    return ClientRecipe(**vars(recipe), given=recipe, title=name)


def with_stated_steps(recipe: Recipe) -> Recipe:
    """Return `recipe` with a label that tells given steps from omitted ones, which are derived.

    An ordinary label leaves out a given value that equals the default.
    """
    if get_title(recipe) or not has_derived_length(recipe):
        return recipe
    part, field = find_steps(recipe)
    if has_omitted_steps(recipe) or (text := spell_out(recipe)) == recipe.label:
        return recipe
    stated = rf"[:,](n|steps|local_steps|accumulate)={format_value(getattr(part, field))}\b"
    is_omitted = re.search(stated, text) and not re.search(stated, recipe.label)
    return with_name(recipe, text) if is_omitted else recipe


def describe_names(recipes: Sequence[Recipe]) -> dict[str, str]:
    """Return the full label of each named recipe, by name."""
    return {each.label: spell_out(as_given(each)) for each in recipes if get_title(each)}


def match_stored_name(recipe: Recipe, stored: Mapping[str, str]) -> Recipe:
    """Return `recipe` with its name in the resumed run; raise if that name means another recipe."""
    text = ADDRESS.sub("", spell_out(as_given(recipe)))
    for name, old in stored.items():
        is_same = ADDRESS.sub("", old) == text
        if is_same and not get_title(recipe):
            return with_name(recipe, name)
        if is_same != (name == recipe.label):
            raise AsgradError(
                f"compare: in the resumed run, {name!r} is {old}, but now {recipe.label!r} is "
                f"{text}; give each recipe one name, or choose another folder."
            )
    return recipe


def number_functions(recipes: Sequence[Recipe]) -> list[Recipe]:
    """Return `recipes`, in which distinct functions of one name, such as lambdas, are numbered."""
    namesakes: dict[str, list[NamedFunction]] = {}

    def number(recipe: Recipe, kind: str) -> Recipe:
        part: Any = getattr(recipe, kind)
        for field, function in find_functions(part).items():
            seen = namesakes.setdefault(function.name, [])
            seen += [function] * (function not in seen)
            if index := seen.index(function):
                name = function.name.replace("(", f"_{index + 1}(", 1)
                part = replace_keeping(part, **{field: NamedFunction(function.function, name)})
                recipe = replace(recipe, **{kind: part})
        return recipe

    return [number(number(recipe, "work"), "optimizer") for recipe in recipes]
