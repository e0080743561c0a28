"""The default length of the schedule of local steps, which a training run needs in advance."""

from __future__ import annotations

import warnings
from typing import Any

import numpy as np

from asgrad.engine.simulation import simulate
from asgrad.errors import AsgradError
from asgrad.methods import LocalSGD, TimedRounds
from asgrad.methods.recipes import Recipe
from asgrad.methods.recipes.inner_length import (
    has_given_length,
    with_gradient_budget,
    with_inner_length,
)
from asgrad.problems.base import Problem
from asgrad.times import AnyTimes, Fixed
from asgrad.training.workers.virtual import Virtual


def fit_inner_schedule(
    recipe: Recipe, problem: Problem, workers: object, limits: dict[str, Any], seed: int
) -> Recipe:
    """Return `recipe` with a schedule that spans the local steps of a simulation of the run."""
    times: AnyTimes = Fixed()
    if has_given_length(recipe):
        return with_gradient_budget(recipe, 0, problem.n_workers)
    if isinstance(workers, Virtual):
        times = workers.times
    elif limits["gradients"]:
        return with_gradient_budget(recipe, limits["gradients"], problem.n_workers)
    elif isinstance(recipe.method, LocalSGD | TimedRounds):  # real speeds set the sizes of its jobs
        limits = {}
    else:
        limits = limits | {"until_time": None}
    if all(limit is None for limit in limits.values()):
        raise AsgradError(
            "train: the clients' schedule takes its length from the run, whose local steps are "
            "unknown; give the schedule a length, or set gradients."
        )
    fitted = recipe.fitted(problem.dim, problem.shapes, problem.n_workers)
    times = times.sized(fitted.code_bytes, problem.dim, np.dtype(problem.dtype).itemsize)
    with warnings.catch_warnings(action="ignore"):  # the run gives them
        pilot = simulate(
            recipe, times, n_workers=problem.n_workers, seed=seed, problem=problem, **limits
        )
    return with_inner_length(recipe, pilot)
