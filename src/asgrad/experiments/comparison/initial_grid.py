"""The stepsizes that a comparison begins with: given, or over 1/L around those of theory."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from asgrad._runs.keys import unite_stepsizes
from asgrad.errors import ArgumentTypeError, AsgradError, check_positive, safe_ndim, short_repr
from asgrad.stepsizes.base import usable_smoothness
from asgrad.theorems import Constants

POWERS = range(-5, 3)  # of two, over L: what is tried where nothing is known of the delays
GRID_SIZE = 8  # stepsizes of a comparison's first grid
BY_THEORY = "theory"


def check_smoothness(smoothness: float) -> None:
    """Refuse a problem of which no grid can be said.

    Raises
    ------
    AsgradError
        If L is not known.
    """
    remedy = "the stepsizes, on the command line as in --stepsizes 0.01,0.1"
    if math.isnan(smoothness):
        remedy += '; stepsizes="theory", --stepsizes theory, estimates it from local_gradient'
    usable_smoothness("compare", smoothness, remedy)


def grid_around(stepsize: float, smoothness: float) -> np.ndarray:
    """Return powers of four over L, with the one that is nearest to a stepsize in the middle.

    Theorems are careful: half of the best stepsizes are 2 to 70 times as long as theirs. So the
    grid reaches far, and of the two in its middle the shorter is the nearest. The powers are the
    same for all methods, whose results can so stand side by side.
    """
    first = round(math.log(stepsize * smoothness, 4)) - (GRID_SIZE - 1) // 2
    return 4.0 ** (first + np.arange(GRID_SIZE)) / smoothness


def noiseless_constants(smoothness: float, n_workers: int) -> Constants:
    """Return constants of which L alone limits a stepsize, and with it the delays."""
    none = np.zeros(n_workers)
    return Constants(smoothness, 0.0, 0.0, 0.0, 1.0, 0.0, variances=none, heterogeneities=none)


def parse_grid(
    stepsizes: Any, extra_stepsizes: Any, before: Mapping[str, Any]
) -> tuple[np.ndarray | None, np.ndarray, bool]:
    """Return the stepsizes that were given, or None; those beside a grid over 1/L; and whether all
    constants are to say where that begins."""
    extra = np.array(before.get("extra", []))
    if extra_stepsizes is not None:
        extra = unite_stepsizes([extra, _checked_grid(extra_stepsizes)])
    known = before.get("stepsizes")
    by_theory = isinstance(stepsizes, str) and stepsizes == BY_THEORY
    if by_theory and before and known != BY_THEORY:
        raise AsgradError(
            "compare: a comparison that goes on keeps its grid; give stepsizes as numbers, or "
            f"begin another one with {BY_THEORY!r}."
        )
    given = None if stepsizes is None or by_theory else _checked_grid(stepsizes)
    if before and (known is None or known == BY_THEORY):
        extra = extra if given is None else unite_stepsizes([extra, given])
        return None, extra, known == BY_THEORY
    if before:
        given = unite_stepsizes([np.array(known), *([] if given is None else [given])])
    if given is not None:
        return unite_stepsizes([given, extra]), extra[:0], False
    return None, extra, by_theory


def _checked_grid(stepsizes: Sequence[float]) -> np.ndarray:
    """Return the stepsizes, checked and rising."""
    if isinstance(stepsizes, str) or safe_ndim(stepsizes) != 1:
        raise ArgumentTypeError(
            "compare: stepsizes must be a list of numbers, on the command line numbers joined by "
            f"commas, or {BY_THEORY!r}, got {short_repr(stepsizes)}."
        )
    grid = [check_positive("compare", "stepsize", s) for s in stepsizes]
    if not grid:
        raise AsgradError("compare: give at least one stepsize.")
    return unite_stepsizes([np.array(grid)])
