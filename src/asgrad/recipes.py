"""Recipes: a method combined with a stepsize rule, gradient transforms and a server optimizer."""
# ruff: noqa: F401, F403

from asgrad.methods.recipes import *
from asgrad.methods.recipes import Named, __all__
