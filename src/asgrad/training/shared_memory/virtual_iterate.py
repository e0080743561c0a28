"""x̃, the path that plain steps would take, as threads follow it; views are measured against it.

Nobody writes x̃ down: next to a model, what steps add to it would be rounded away. Each thread adds
up what its encoder has kept back of its gradients, k_i = Σ factor · (reach · g − code), so that
x̃ = x − γ Σ_i k_i. Where copies are averaged, it is the mean of theirs.
"""

from __future__ import annotations

import numpy as np

from asgrad.kernels import noinline
from asgrad.kernels.vectors import flattened
from asgrad.memory.constants import GROUPS


@noinline
def accumulate_residual(shared, own, first, end):
    """Note what a step has not had of the thread's gradient, in the coordinates that it wrote."""
    kept = flattened(own.residuals)[first:end]
    computed, code = flattened(own.computed)[first:end], flattened(own.gradient)[first:end]
    factor, reach = own.scale[0], kept.dtype.type(shared.reach)
    for i in range(kept.size):
        kept[i] += factor * (reach * computed[i] - code[i])


@noinline
def squared_distance_to_virtual(shared, x, view):
    """Return ‖x̃ − view‖², as far as others have written; `x` is the model, or one of its copies."""
    n_groups, stepsize, found = shared.settings[GROUPS], np.float64(shared.stepsize[0]), 0.0
    for i in range(view.shape[0]):
        apart = np.float64(x[i, 0]) - view[i, 0] if n_groups == 1 else 0.0
        for group in range(n_groups if n_groups > 1 else 0):
            apart += np.float64(shared.models[group, i, 0]) - view[i, 0]
        for worker in range(shared.residuals.shape[0]):
            apart -= stepsize * shared.residuals[worker, i, 0]
        found += apart * apart
    return found / n_groups**2
