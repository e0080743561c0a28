"""Convergence theorems as data: formulas, conditions and the problem constants they use."""
# ruff: noqa: F401  # the rest of asgrad also imports the names that are not public

from asgrad.methods.theorems.constants import Constants, Source
from asgrad.methods.theorems.convex import convex, strongly_convex
from asgrad.methods.theorems.formulas import Delays, Symbols, make_symbols
from asgrad.methods.theorems.gossip import corrected, corrected_with_momentum, drifting
from asgrad.methods.theorems.has_theorems import HasTheorems
from asgrad.methods.theorems.smooth import (
    adaptive,
    balanced,
    balanced_with_noise,
    multiple_local_steps,
    random_assignment,
    smooth,
    varying_weights,
)
from asgrad.methods.theorems.theorem import DRAWN, GRADIENT, LAST, Guarantee, Term, Theorem

__all__ = ["Constants", "Guarantee", "Theorem"]
