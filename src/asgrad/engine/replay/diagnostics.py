# mypy: allow-untyped-defs
"""Diagnostics that a replay records for theory checks: view distances and probes."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import numpy as np
from numba import types

from asgrad.kernels import compiled

LARGEST, MEAN, NORM, MODEL, NOISE, N_MEASURED = range(6)
"""Row indices of `ReplayBuffers.distances`, in the order of the fields of `Views`."""

Probe = Callable[[int, np.ndarray, np.ndarray, np.ndarray], None]
"""Callback probe(step, lanes, models, gradients), called for every evaluation.

`lanes` (int64) lists the result's (stepsize, seed) pairs that have not diverged. `models` and
`gradients`, of shape (dim, len(lanes)), hold x_step and ∇f(x_step); the latter is NaN if the
problem does not evaluate ∇f. Both are copies that the probe may keep. The steps of each lane arrive
in order. Calls may come from several threads but never overlap.
"""


@dataclass(frozen=True, eq=False)
class Views:
    """Distances ‖x_s − view‖/γ between the model and the workers' views, per step and lane.

    A view is the model that a job read. Step s measures the gradients that it uses for the first
    time and, with a gradient table, those that it uses for the last time. The elastic consistency
    constant B bounds these distances (arXiv 2001.05918). Steps after a lane has
    diverged are NaN, and a step without a new gradient is 0.

    If the recipe only encodes gradients or adds momentum, the virtual iterate x̃_s replaces x_s. It
    starts at x_0 and moves by the gradients as they were computed.

    For decentralized methods, a worker's view is its own model and x_s is the mean of all models,
    so the distances measure consensus. `direction` is then the largest gradient norm of the step,
    and `model` and `noise` are 0.

    The other lanes of a replay affect a lane's values only through rounding.

    Attributes
    ----------
    largest, root_mean_square : numpy.ndarray
        Maximum and root mean square over a step's views, float64 of shape (n_steps, n_lanes). The
        other attributes have the same shape.
    direction : numpy.ndarray
        ‖d_s‖. A plain step is x_{s+1} = x_s − γ d_s, so the distance of a view that is τ steps old
        is at most τ times the largest norm. With an encoder, the step's largest gradient norm.
    model : numpy.ndarray
        ‖x_s − x̃_s‖/γ; 0 if x̃ equals x.
    noise : numpy.ndarray
        If workers have local models (`Encoder.local_drift`), the largest distance between a
        worker's last gradient and d_s; otherwise 0.
    """

    largest: np.ndarray
    root_mean_square: np.ndarray
    direction: np.ndarray
    model: np.ndarray
    noise: np.ndarray


def make_views(distances: np.ndarray, stepsizes: np.ndarray, n_measured: int) -> Views:
    """Convert the squared distances that a replay recorded to `Views`, in units of the stepsize.

    `distances` has shape (N_MEASURED, n_steps, n_lanes), and only its first `n_measured` rows can
    be nonzero. They are converted in place, because allocating memory costs more than the
    arithmetic; the other rows are never touched.
    """
    distances = np.ascontiguousarray(distances)
    units = np.tile(1.0 / stepsizes, 64)  # long enough for LLVM to vectorize
    for which, squares in enumerate(distances[:n_measured]):
        _take_roots(squares.ravel(), units if which in (LARGEST, MEAN, MODEL) else np.ones(64))
    return Views(*distances)


@compiled(types.void(types.float64[::1], types.float64[::1]))
def _take_roots(squares, units):
    """Replace `squares` in place by their square roots times `units`, which repeats cyclically."""
    for first in range(0, squares.size, units.size):
        chunk = squares[first : first + units.size]
        for i in range(chunk.size):
            chunk[i] = np.sqrt(chunk[i]) * units[i]
