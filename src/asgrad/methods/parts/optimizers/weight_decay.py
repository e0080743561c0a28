# mypy: allow-untyped-defs
"""Weight decay, which servers and shared-memory threads apply before the optimizer's kernel."""

from __future__ import annotations

import numpy as np

from asgrad.kernels import jitable
from asgrad.kernels.vectors import add_scaled, scale_columns


@jitable
def apply_weight_decay(params, stepsizes, scales, d, x):
    """Add λ x to the direction `d`, or with decoupled decay multiply the model `x` by 1 − γ λ.

    `params` has the fields `weight_decay`, `decoupled` and `decayed` of `KernelParameters`.
    `scales` is a scratch buffer with one value per lane.
    """
    for lane in range(scales.size):
        shrunk = 1.0 - np.float64(stepsizes[lane]) * params.weight_decay
        scales[lane] = shrunk if params.decoupled else params.weight_decay
    for begin, end, optional in params.decayed:
        if optional and not d[begin:end].any():
            continue
        if params.decoupled:
            scale_columns(x[begin:end], scales)
        else:
            add_scaled(d[begin:end], scales, x[begin:end])
