"""Convergence theorems as data: formulas, conditions and the problem constants they use."""
# ruff: noqa: F401, F403

from asgrad.methods.theorems import *
from asgrad.methods.theorems import __all__
