# mypy: allow-untyped-defs
"""Polynomial-decay averaging of the iterates, which `average=True` evaluates in their place.

The average is float64 in both precisions. Its increments shrink as 1/t, so float32 would round them
away: after a million steps, the average could remain 0.5% from a model that no longer moves.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from asgrad.kernels import jitable, noinline
from asgrad.kernels.blocks import tensor_form_of
from asgrad.kernels.vectors import aligned_zeros, flattened

POWER = 8


def start_average(x0: np.ndarray, dtype: str, n_lanes: int, is_averaged: bool) -> np.ndarray:
    """Return a_0 for each lane, of shape (dim, n_lanes); it has no rows unless `is_averaged`."""
    if not is_averaged:
        return np.zeros((0, n_lanes))
    average = aligned_zeros((x0.size, n_lanes), np.float64)
    average[:] = x0.astype(dtype)[:, None]
    return average


def count_average_bytes(dim: int, n_lanes: int) -> int:
    """Return the size of the averages of `n_lanes` models."""
    return 8 * dim * n_lanes


@noinline
def _move_toward(average, x, weight):
    mean, new = flattened(average), flattened(x)
    for i in range(mean.size):
        mean[i] += weight * (new[i] - mean[i])


@tensor_form_of(_move_toward)
def _blend(average: Any, x: Any, weight: float) -> None:
    average.mul_(1 - weight).add_(x, alpha=weight)


@jitable
def update_average(average, x, step):
    """Advance `average` from a_{step − 1} to a_step, given the model `x` after `step` steps."""
    _blend(average, x, (POWER + 1) / (step + POWER))
