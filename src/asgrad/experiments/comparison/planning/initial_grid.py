"""The initial stepsize grid of a comparison: user-defined, or centered on a theoretical value."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cache
from typing import Any

import numpy as np

from asgrad.engine.replay.preparation import as_list
from asgrad.errors import ArgumentTypeError, AsgradError, check_positive, safe_ndim, short_repr
from asgrad.experiments.comparison.measuring.lanes import unite_stepsizes
from asgrad.experiments.comparison.planning.goal import find_label
from asgrad.experiments.comparison.settings import Stepsizes
from asgrad.kernels import is_builtin
from asgrad.kernels.random import generator
from asgrad.methods.parts.stepsizes.base import require_smoothness
from asgrad.methods.recipes import Recipe
from asgrad.methods.theorems import Constants
from asgrad.problems import Problem
from asgrad.problems.base import CompiledProblem

POWERS = range(-5, 3)  # exponents k of the grid 2^k/L, used when the delays are unknown
GRID_SIZE = 8  # stepsizes in the default initial grid
BY_THEORY = "theory"
_N_PROBES = 6  # power iterations; the grid needs the curvature only to within a factor of 4
_PROBE_LENGTH = 0.01  # relative to the initial model; shorter steps see the kinks of ReLU


def find_grid_smoothness(problem: Problem) -> float:
    """Return the L that centers a default grid: that of `problem`, or else a rough curvature."""
    if math.isnan(problem.smoothness):
        return _probe_curvature(problem)
    hint = "the stepsizes, for example --stepsizes 0.01,0.1"
    return require_smoothness("compare", problem.smoothness, hint)


def _probe_curvature(problem: Problem) -> float:
    """Return the power of 4 nearest to the largest curvature of one minibatch's loss at x_0.

    It only places the first grid, which tuning extends as needed. So it is 1 if the loss is flat
    there.
    """
    x0 = np.asarray(problem.x0, np.float64)
    length = _PROBE_LENGTH * max(float(np.linalg.norm(x0)), 1.0)
    pack = cache(problem.pack)  # `gradient` would pack all data for each minibatch

    def compute_gradient(x: np.ndarray) -> np.ndarray:
        x = x.astype(problem.dtype)
        if isinstance(problem, CompiledProblem) and is_builtin(type(problem).gradient):
            return problem._gradient_at(pack(np.float64), x, 0, 0, 0)
        return np.asarray(problem.gradient(x, 0, 0, generator(0)), np.float64)

    curvature = 0.0
    # The replays report the faults of a user's gradient, with more context.
    with suppress(Exception), np.errstate(all="ignore"):
        first = compute_gradient(x0)
        direction = first if first.any() else np.ones(problem.dim)
        for _ in range(_N_PROBES):
            step = length * direction / np.linalg.norm(direction)
            direction = compute_gradient(x0 - step) - first
            if not 0 < (change := float(np.linalg.norm(direction))) < math.inf:
                break
            curvature = change / length
    return 4.0 ** round(math.log(curvature, 4)) if curvature else 1.0


def grid_around(stepsize: float, smoothness: float) -> np.ndarray:
    """Return `GRID_SIZE` values 4^k/L centered on `stepsize`, where L is `smoothness`.

    Theorems are conservative: half of the best stepsizes are 2 to 70 times the theoretical one. So
    the grid is wide, and the lower of its two middle values is the one nearest to `stepsize`. All
    methods use the same powers, so their results line up.
    """
    first = round(math.log(stepsize * smoothness, 4)) - (GRID_SIZE - 1) // 2
    return 4.0 ** (first + np.arange(GRID_SIZE)) / smoothness


def noiseless_constants(smoothness: float, n_workers: int) -> Constants:
    """Return constants with L = `smoothness`, and no noise or heterogeneity on `n_workers`.

    With these, only L and the delays limit a theorem's stepsize.
    """
    none = np.zeros(n_workers)
    return Constants(smoothness, 0.0, 0.0, 0.0, 1.0, 0.0, variances=none, heterogeneities=none)


def parse_grid(
    stepsizes: Stepsizes,
    extra_stepsizes: Sequence[float] | None,
    stored: Mapping[str, Any],
) -> tuple[np.ndarray | None, np.ndarray, bool]:
    """Validate the grid arguments of `compare` and merge them with those of a resumed run.

    Parameters
    ----------
    stepsizes, extra_stepsizes
        As passed to `compare`.
    stored : mapping
        The requested settings of the run being resumed; empty for a new run.

    Returns
    -------
    user_grid : numpy.ndarray or None
        The explicit grid; None for a default grid.
    extra : numpy.ndarray
        Stepsizes to add to a default grid.
    by_theory : bool
        Whether the default grid is centered using all constants of the problem.
    """
    if isinstance(stepsizes, Mapping):  # see `parse_method_grids`
        stepsizes = None
    extra = np.array(stored.get("extra", []))
    if extra_stepsizes is not None:
        extra = unite_stepsizes([extra, _checked_grid(extra_stepsizes)])
    is_resumed, stored_grid = "stepsizes" in stored, stored.get("stepsizes")
    by_theory = isinstance(stepsizes, str) and stepsizes == BY_THEORY
    if by_theory and is_resumed and stored_grid != BY_THEORY:
        raise AsgradError(
            "compare: a resumed comparison keeps its grid; pass stepsizes as numbers, or "
            f"start a new comparison with {BY_THEORY!r}."
        )
    user_grid = None if stepsizes is None or by_theory else _checked_grid(stepsizes)
    if is_resumed and (stored_grid is None or stored_grid == BY_THEORY):
        extra = extra if user_grid is None else unite_stepsizes([extra, user_grid])
        return None, extra, stored_grid == BY_THEORY
    if is_resumed:
        user_grid = unite_stepsizes(
            [np.array(stored_grid), *([] if user_grid is None else [user_grid])]
        )
    if user_grid is not None:
        return unite_stepsizes([user_grid, extra]), extra[:0], False
    return None, extra, by_theory


def parse_method_grids(
    stepsizes: Stepsizes, recipes: Sequence[Recipe], stored: Mapping[str, Any]
) -> dict[str, list[float]]:
    """Return the stepsizes of single methods by label, merged with those of a resumed run."""
    grids = dict(stored.get("method_stepsizes", {}))
    had_default_grid = stored.get("stepsizes", []) in (None, BY_THEORY)
    for method, given in stepsizes.items() if isinstance(stepsizes, Mapping) else ():
        label = find_label("stepsizes", method, recipes)
        if had_default_grid and label in stored.get("methods", ()) and label not in grids:
            raise AsgradError(
                f"compare: stepsizes for {label!r} would discard its results on the default grid "
                "of the resumed run; pass extra_stepsizes, or choose another folder."
            )
        grid = _checked_grid(as_list(given))
        grids[label] = unite_stepsizes([np.array(grids.get(label, [])), grid]).tolist()
    return grids


def _checked_grid(stepsizes: Sequence[float] | str) -> np.ndarray:
    """Validate stepsizes and sort them in increasing order."""
    if isinstance(stepsizes, str) or safe_ndim(stepsizes) != 1:
        raise ArgumentTypeError(
            "compare: stepsizes must be a list of numbers (comma-separated on the command "
            f"line) or {BY_THEORY!r}, got {short_repr(stepsizes)}."
        )
    grid = [check_positive("compare", "stepsize", s) for s in stepsizes]
    if not grid:
        raise AsgradError("compare: stepsizes must contain at least one stepsize.")
    return unite_stepsizes([np.array(grid)])
