"""What a replay can tell of a run beside its metrics, for theory: without a second walk."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import numpy as np
from numba import types

from asgrad.kernels import compiled

LARGEST, MEAN, NORM, MODEL, NOISE, N_MEASURED = range(6)
"""What the walk measures of a step, squares all: see `Views`, in this order."""

Probe = Callable[[int, np.ndarray, np.ndarray, np.ndarray], None]
"""probe(step, lanes, models, gradients) is shown every model that is evaluated.

`lanes`, int64, says which lanes of the result have not diverged by then; `models` and `gradients`,
of shape (dim, len(lanes)), hold their x_step and ∇f(x_step), NaN where the problem does not
evaluate ∇f. Both are the probe's own. Of each lane the steps come in order; lanes may be computed
on several threads, but one call follows the other.
"""


@dataclass(frozen=True, eq=False)
class Views:
    """How far workers' views were from the model: ‖x_s − view‖/γ, of the gradients that step s is
    the first to use, or the last, where a table has them for several. The view is the model that a
    job read.

    The elastic consistency constant B bounds it (arXiv 2001.05918, Definition 1). Steps that a lane
    did not come to are NaN; a step that uses no new gradient has 0.

    Where gradients are encoded, or have momentum, and nothing else is done to them, x̃_s takes the
    place of x_s: it begins with x_0, and moves by the gradients as they were computed.

    Where every worker has a model of its own, its view is that, and x_s the mean of all: this is
    how far they are from agreement. `direction` is then the longest gradient of the step, and what
    stands below it 0.

    The lanes beside it change what is measured of a lane by rounding, and nothing else of it.

    Attributes
    ----------
    largest, root_mean_square : numpy.ndarray
        float64 of shape (n_steps, n_lanes).
    direction : numpy.ndarray
        ‖d_s‖, likewise: a plain step is x_{s+1} = x_s − γ d_s, so that a view which lags by τ steps
        is at most τ times the longest away. Where gradients are encoded, the longest of the step.
    model : numpy.ndarray
        ‖x_s − x̃_s‖/γ; 0 where x̃ is x.
    noise : numpy.ndarray
        Where workers have models of their own (`Encoder.strays`), how far the last gradient of any
        was from d_s; else 0.
    """

    largest: np.ndarray
    root_mean_square: np.ndarray
    direction: np.ndarray
    model: np.ndarray
    noise: np.ndarray


def make_views(distances: np.ndarray, stepsizes: np.ndarray, n_measured: int) -> Views:
    """Return what was measured, from squares of shape (N_MEASURED, n_steps, n_lanes); all but the
    first `n_measured` are 0.

    In their place: new memory costs more than the numbers that are written there, and what nobody
    looks at costs nothing.
    """
    distances = np.ascontiguousarray(distances)
    units = np.tile(1.0 / stepsizes, 64)  # a run that is long enough for LLVM's vectors
    for which, found in enumerate(distances[:n_measured]):
        _take_roots(found.ravel(), units if which in (LARGEST, MEAN, MODEL) else np.ones(64))
    return Views(*distances)


@compiled(types.void(types.float64[::1], types.float64[::1]))
def _take_roots(squares, units):
    """Squares to their roots, times the units, which are gone through over and over."""
    for first in range(0, squares.size, units.size):
        run = squares[first : first + units.size]
        for i in range(run.size):
            run[i] = np.sqrt(run[i]) * units[i]
