"""A paper's algorithm as one thing: a method, a stepsize rule, and what happens to gradients."""

from asgrad.recipes.base import AnyRecipe, Named, Part, Parts, Recipe, is_part
from asgrad.recipes.dc_asgd import DCASGD
from asgrad.recipes.federated import FADAS, FedAsync, FedBuff
from asgrad.recipes.parser import parts_of, recipe_of, recipes_of
from asgrad.recipes.run_constants import Bound

__all__ = [
    "AnyRecipe",
    "Bound",
    "DCASGD",
    "FADAS",
    "FedAsync",
    "FedBuff",
    "Named",
    "Part",
    "Parts",
    "Recipe",
    "is_part",
    "parts_of",
    "recipe_of",
    "recipes_of",
]
