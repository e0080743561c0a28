"""Recipes that a comparison has completed, which results list under the names that were given."""

from __future__ import annotations

from dataclasses import dataclass, field, fields, replace

from asgrad._base.defaults import DefaultInt, get_marked, is_default
from asgrad.methods.parts.optimizers import DelayedNesterov
from asgrad.methods.parts.schedules.run_limits import with_default_length
from asgrad.methods.recipes import Recipe
from asgrad.methods.recipes.clients import Clients, apply_clients, with_method_work
from asgrad.methods.recipes.round_length import with_valid_default
from asgrad.problems import Problem


@dataclass(frozen=True)
class ClientRecipe(Recipe):
    """The result of a `with_` function below, with the label of the `given` recipe or a `title`."""

    given: Recipe = field(kw_only=True)
    title: str = field(default="", kw_only=True)

    @property
    def label(self) -> str:
        return self.title or self.given.label

    def with_parameter(self, name: str, value: int | float) -> Recipe:
        return as_ordinary(self).with_parameter(name, value)


def with_clients(recipe: Recipe, clients: Clients | None, problem: Problem) -> Recipe:
    """Return `recipe` with the work that `clients` or its method set, and an unchanged label."""
    ordinary = as_ordinary(recipe)
    applied = with_method_work(apply_clients(ordinary, clients, problem.n_workers, problem))
    return recipe if applied is ordinary else _preserve_label(recipe, applied)


def with_limits(
    recipe: Recipe, steps: int | None, until_time: float | None, gradients: int | None = None
) -> Recipe:
    """Return `recipe` with the default length of its schedule, and an unchanged label."""
    ordinary = as_ordinary(recipe)
    fitted = with_default_length("compare", ordinary, steps, until_time, gradients=gradients)
    return recipe if fitted is ordinary else _preserve_label(recipe, fitted)


def with_default_period(recipe: Recipe, n_workers: int) -> Recipe:
    """Return `recipe` with one delayed momentum update per round, and an unchanged label."""
    optimizer = recipe.optimizer
    if not (type(optimizer) is DelayedNesterov and is_default(get_marked(optimizer, "every"))):
        return recipe
    every = min(getattr(recipe.method, "concurrency", None) or n_workers, n_workers)
    if optimizer.share * every > 1:
        every = int(1 / optimizer.share)
    fitted = replace(as_ordinary(recipe), optimizer=replace(optimizer, every=DefaultInt(every)))
    return _preserve_label(recipe, fitted)


def with_fragment_steps(recipe: Recipe) -> Recipe:
    """Return `recipe` with omitted steps that suit its fragments, and an unchanged label."""
    ordinary = as_ordinary(recipe)
    fitted = with_valid_default(ordinary)
    return recipe if fitted is ordinary else _preserve_label(recipe, fitted)


def _preserve_label(recipe: Recipe, completed: Recipe) -> Recipe:
    return ClientRecipe(**vars(completed), given=as_given(recipe), title=get_title(recipe))


def get_title(recipe: Recipe) -> str:
    """Return the name that the user gave `recipe`, or ""."""
    return recipe.title if isinstance(recipe, ClientRecipe) else ""


def as_ordinary(recipe: Recipe) -> Recipe:
    """Return `recipe` with a label that states all options, as that of a trace must."""
    if not isinstance(recipe, ClientRecipe):
        return recipe
    return Recipe(**{item.name: getattr(recipe, item.name) for item in fields(Recipe)})


def as_given(recipe: Recipe) -> Recipe:
    """Return `recipe` as the user gave it."""
    return recipe.given if isinstance(recipe, ClientRecipe) else recipe
