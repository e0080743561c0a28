"""Convergence theorems as data: formulas, conditions and the problem constants they use."""

from asgrad.theorems.constants import Constants, Source
from asgrad.theorems.convex import convex, strongly_convex
from asgrad.theorems.formulas import Delays, Symbols, symbols_of
from asgrad.theorems.gossip import corrected, corrected_with_momentum, drifting
from asgrad.theorems.has_theorems import HasTheorems
from asgrad.theorems.smooth import (
    adaptive,
    balanced,
    balanced_with_noise,
    drawn,
    several,
    smooth,
    weighed,
)
from asgrad.theorems.theorem import DRAWN, GRADIENT, LAST, Condition, Promise, Term, Theorem

__all__ = [
    "Condition",
    "Constants",
    "DRAWN",
    "Delays",
    "GRADIENT",
    "HasTheorems",
    "LAST",
    "Promise",
    "Source",
    "Symbols",
    "Term",
    "Theorem",
    "adaptive",
    "balanced",
    "balanced_with_noise",
    "convex",
    "corrected",
    "corrected_with_momentum",
    "drawn",
    "drifting",
    "several",
    "smooth",
    "strongly_convex",
    "symbols_of",
    "weighed",
]
