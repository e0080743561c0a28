# mypy: allow-untyped-defs
"""The optimizer step of a large model and the compression of its download, on all cores.

The download is the model difference that is sent to the workers. An elementwise optimizer gives the
same bits on slices of the model as on the whole, and so does the download's compression on whole
blocks. The replay loop therefore computes only the direction, and threads run the same kernels on
slices that stay in the cache between the optimizer and the compression.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache

import numba
import numpy as np
from numba import types

from asgrad._base.parallel import for_ranges
from asgrad.engine.replay.buffers import ReplayBuffers
from asgrad.kernels import KernelPointer, KernelPointerType, compiled, entry_point, inlined
from asgrad.kernels.vectors import copy_columns, flattened, shifted
from asgrad.methods.parts.encoders.download_compression import publish_block
from asgrad.methods.parts.encoders.encoded_update import (
    EncodedUpdate,
    empty_terms,
    sum_block,
    terms_type,
)
from asgrad.methods.parts.encoders.wire_formats import BLOCK, block_offset, format_index
from asgrad.methods.parts.optimizers import SGD, Adam, AMSGrad, DelayedNesterov, HeavyBall, Nesterov
from asgrad.methods.parts.optimizers.base import optimizer_type
from asgrad.methods.recipes import Parts

_ELEMENTWISE = (SGD, HeavyBall, Nesterov, DelayedNesterov, Adam, AMSGrad)
"""Optimizers whose kernels treat all coordinates alike and use only `x.size` values per block."""
_DELAY, _DIRECTION = range(2)
_NO_DOWNLOAD = -1


class ParallelStep:
    """Runs the optimizer on slices of a large model in parallel, once the direction is known.

    The replay loop computes the direction, and must be given `record_step` as its optimizer.

    Parameters
    ----------
    parts : Parts
        A recipe that `supports` accepts.
    parameters : numpy.ndarray
        Parameters of the optimizer's kernel.
    dtype : str
        Floating-point type of the model.
    """

    def __init__(self, parts: Parts, parameters: np.ndarray, dtype: str):
        self.record = np.zeros(2)
        """The array to pass to `record_step` as its parameters."""
        signature = optimizer_type(numba.from_dtype(np.dtype(dtype)))
        self._optimizer = KernelPointer(type(parts.optimizer).kernel, signature)
        self._parameters = parameters
        self._step_range = _compile_step_range(dtype)
        self._format = format_index(parts.download.format) if parts.download else _NO_DOWNLOAD
        self._decays = parts.optimizer.weight_decay > 0

    @staticmethod
    def supports(parts: Parts) -> bool:
        """Return True if the recipe's step can be computed on slices."""
        overwrites_old_model = parts.optimizer.weight_decay > 0 and parts.download is not None
        return type(parts.optimizer) in _ELEMENTWISE and not overwrites_old_model

    def __call__(
        self,
        buffers: ReplayBuffers,
        step: int,
        scale: float,
        x: np.ndarray,
        x_new: np.ndarray,
        encoded: EncodedUpdate | None,
    ) -> None:
        """Compute `x_new` from `x` and the recorded direction times `scale`.

        Both models have shape (dim, 1), and they may be one array. An `encoded` update replaces the
        recorded direction.
        """
        delay, address = map(int, self.record)
        candidates = buffers.direction, buffers.gradient, buffers.table_sum
        direction = next(array for array in candidates if array.ctypes.data == address)
        x = x_new if self._decays else x  # the loop has written the decayed model there
        settings = self._parameters, buffers.tiled_stepsizes, step, delay
        arrays = direction, buffers.optimizer_memory, x, x_new
        terms = encoded.terms if encoded else empty_terms(x.dtype)
        download = self._format, buffers.download_residual, buffers.download_payload

        def step_range(begin: int, end: int) -> None:
            scratch = np.empty((3, BLOCK, 1), x.dtype)
            self._step_range(
                self._optimizer, settings, arrays, terms, scale, download, scratch, begin, end
            )

        for_ranges(x.size, step_range)


@inlined
def record_step(parameters, stepsizes, step, delay, direction, memory, x, x_new):
    """Stand in for the optimizer kernel, and leave the step to `ParallelStep`.

    Only the delay and the address of the direction are written, to `parameters`.
    """
    parameters[_DELAY] = delay
    parameters[_DIRECTION] = direction.ctypes.data  # float64 holds a user-space address exactly


def _step_range(optimizer, settings, arrays, terms, scale, download, scratch, begin, end):
    """Take the step along scale · direction on the coordinates [begin, end), slice by slice."""
    parameters, stepsizes, step, delay = settings
    direction, memory, x, x_new = arrays
    format, residual, payload = download
    in_place = x.ctypes.data == x_new.ctypes.data
    is_encoded = terms[2].size > 0
    for first in range(begin, end, BLOCK):
        last = min(first + BLOCK, end)
        d, old, new = direction[first:last], x[first:last], x_new[first:last]
        if is_encoded:
            d = scratch[2, : last - first]
            sum_block(terms, first, flattened(d), True, flattened(scratch[0]))
        if scale != 1:
            d = _scaled(d, scale, scratch[0, : last - first])
        if in_place:  # the download needs the old model, and aliased loops are not vectorized
            copy_columns(scratch[1, : last - first], 0, old)
            old = scratch[1, : last - first]
        optimizer(parameters, stepsizes, step, delay, d, shifted(memory, first), old, new)
        if format != _NO_DOWNLOAD:
            message = payload[block_offset(format, first) :]
            error = flattened(residual[first:last])
            next_d = d if is_encoded else direction[last:]
            ahead = flattened(next_d), flattened(x[last:]), flattened(residual[last:])
            publish_block(format, flattened(old), flattened(new), error, message, ahead)


@inlined
def _scaled(values, scale, out):
    """Write scale · values to `out`, and return it."""
    flat, flat_out = flattened(values), flattened(out)
    for i in range(flat.size):
        flat_out[i] = flat[i] * scale
    return out


@cache
def _compile_step_range(dtype: str) -> Callable[..., None]:
    """Return the kernel that steps a range of the model's coordinates, compiled for `dtype`."""
    f, integer = numba.from_dtype(np.dtype(dtype)), types.int64
    optimizer = optimizer_type(f)
    settings, arrays = types.Tuple(optimizer.args[:4]), types.Tuple(optimizer.args[4:])
    download = types.Tuple((integer, f[:, ::1], types.uint8[::1]))
    signature = types.void(
        KernelPointerType(optimizer),
        settings,
        arrays,
        terms_type(f),
        f,
        download,
        f[:, :, ::1],
        integer,
        integer,
    )
    return entry_point(compiled(signature)(_step_range))
