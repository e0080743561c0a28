# mypy: allow-untyped-defs
"""Error feedback: the compression error of one gradient is added to the worker's next one."""

from __future__ import annotations

from typing import Any

from asgrad.kernels import inlined, jitable
from asgrad.kernels.blocks import tensor_form_of
from asgrad.kernels.vectors import flattened, prefetch

_PREFETCH_DISTANCE = 16  # in coordinates


@inlined
def _add_residual_array(g, error):
    """Add the residual `error` to the gradient `g`, and store the sum in both arrays."""
    flat_g, flat_error = flattened(g), flattened(error)
    for i in range(flat_g.size):
        total = flat_g[i] + flat_error[i]
        flat_g[i] = total
        flat_error[i] = total


@inlined
def _update_residual_array(error, g):
    """Subtract the compressed gradient `g` from the uncompressed one in `error`, in place."""
    flat_g, flat_error = flattened(g), flattened(error)
    for i in range(flat_g.size):
        flat_error[i] -= flat_g[i]


@tensor_form_of(_add_residual_array)
def _add_residual(g: Any, error: Any) -> None:
    error.copy_(g.add_(error))


@tensor_form_of(_update_residual_array)
def _update_residual(error: Any, g: Any) -> None:
    error.sub_(g)


@inlined
def _update_residual_sparse(error, g, listed):
    """Subtract the sparsified gradient `g` from `error`, visiting only its nonzero coordinates.

    listed[0] is the number of these coordinates, and their indices follow.
    """
    flat_g, flat_error, lanes = flattened(g), flattened(error), g.shape[1]
    for i in range(listed[0]):
        ahead = listed[min(1 + i + _PREFETCH_DISTANCE, listed[0])] * lanes
        prefetch(flat_error, ahead)
        prefetch(flat_g, ahead)
        start = listed[1 + i] * lanes
        for at in range(start, start + lanes):
            flat_error[at] -= flat_g[at]


@jitable
def encode_job(encode, parameters, feedback, g, worker, draw, key, memory, scratch):
    """Run the kernel `encode` with error feedback mode `feedback` (see `feedback_mode`).

    The residual is the last block of `memory`. The other arguments are described in `Encoder`.
    """
    if feedback == 0:
        encode(parameters, g, worker, draw, key, memory, scratch)
        return
    last = memory.shape[0] - 1
    _add_residual(g, memory[last])
    encode(parameters, g, worker, draw, key, memory[:last], scratch)
    if feedback == 2 and scratch[0] >= 0:
        _update_residual_sparse(memory[last], g, scratch)
    else:
        _update_residual(memory[last], g)
