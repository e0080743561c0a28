# mypy: allow-untyped-defs
"""Weight decay, which servers and shared-memory threads apply before the optimizer's kernel."""

from __future__ import annotations

from typing import Any

import numpy as np

from asgrad.kernels import jitable
from asgrad.kernels.blocks import add_scaled, scale_columns, tensor_form_of


@jitable
def _decay_array(d, x, scales, decoupled, optional):
    if optional and not d.any():
        return
    if decoupled:
        scale_columns(x, scales)
    else:
        add_scaled(d, scales, x)


@tensor_form_of(_decay_array)
def _decay(d: Any, x: Any, scales: np.ndarray, decoupled: bool, optional: bool) -> None:
    """Decay one range of the model. An optional tensor is tested without reading the device."""
    if not optional:
        _decay_array(d, x, scales, decoupled, False)
    elif decoupled:
        x.copy_((scales.item(0) * x).where(d.any(), x))
    else:
        d.add_(x * d.any(), alpha=scales.item(0))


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
        _decay(d[begin:end], x[begin:end], scales, params.decoupled, optional)
