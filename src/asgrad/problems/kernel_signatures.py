"""Numba signatures and argument conventions of the kernels of a compiled problem."""

from __future__ import annotations

from typing import Any

from numba import types

# Rows of `metrics`. In built-in kernels, the last holds a running product before the test loss.
LOSS_SUM, NORM, CORRECT, PRODUCT, TEST_LOSS = 0, 1, 2, 3, 3
# If `metrics` has further rows, they get the number of correct predictions before each shard.
N_METRICS = 4


def gradient_type(f: types.Float) -> Any:
    """Return the signature of a gradient kernel for the Numba type `f` (float32 or float64).

    gradient(values, indices, layout, x, worker, draw, key, out, scratch, picks) writes the
    stochastic gradient of f_worker at each column of `x` into `out`, of shape (dim, n_models). The
    first three arguments are the problem's `Packed` data, and the last two are its `buffers`.
    `draw` is the index of the gradient among the worker's gradients, and `key` identifies the run's
    random stream. The minibatch and the noise depend only on (key, worker, draw) and are the same
    in every column. The draw `WHOLE` uses all samples and no noise.
    """
    block = types.Array(f, 2, "C")
    data = (types.Array(f, 1, "C"), types.int32[::1], types.int64[::1])
    job = (types.int64, types.int64, types.int64)
    return types.void(*data, block, *job, block, types.Array(f, 1, "C"), types.int64[::1])


def evaluation_type(f: types.Float) -> Any:
    """Return the signature of an evaluation kernel for float type `f`; see `Kernels`."""
    numbers, block = types.Array(f, 1, "C"), types.Array(f, 2, "C")
    data = (numbers, types.int32[::1], types.int64[::1])
    return types.void(*data, block, types.float64[:, ::1], block, numbers, types.int64[::1])


PICKS_OFFSET = 20
"""Position in a sparse kernel's `touched` array at which the buffer of sample indices begins."""


def sparse_type(f: types.Float) -> Any:
    """Return the signature of a sparse gradient kernel for the Numba float type `f`.

    sparse(values, indices, layout, x, worker, draw, key, touched, out, scratch) writes the nonzero
    values into `out`, bit-identical to `gradient` for one lane, and their positions into `touched`.
    Coordinate indices[touched[0] + i] · K + k has the value out[i · K + k], for i < touched[1] and
    k < K = touched[2]. The kernel reads x only at these coordinates.

    touched[3:PICKS_OFFSET] is 0 before the first call and belongs to the kernel, which may cache
    results there for later draws of this worker and key. touched[PICKS_OFFSET:] holds the `picks`
    of `gradient`. If the columns are not a contiguous slice of `indices`, the kernel lists them in
    that part too, and touched[0] is the negated offset of the list.
    """
    numbers, integers = types.Array(f, 1, "C"), types.int64[::1]
    data = (numbers, types.int32[::1], integers)
    job = (types.int64, types.int64, types.int64)
    return types.void(*data, types.Array(f, 2, "C"), *job, integers, numbers, numbers)
