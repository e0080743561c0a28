# mypy: allow-untyped-defs
"""Vector operations and LLVM intrinsics shared by many kernels.

Most arrays have shape (dim, lanes), where each lane is one of several models updated side by side.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable

import numpy as np
from llvmlite import ir
from numba import types
from numba.core import cgutils
from numba.core.errors import TypingError
from numba.extending import intrinsic, overload
from numpy.typing import DTypeLike

from asgrad.kernels.decorators import compiled, inlined, noinline
from asgrad.kernels.simd import (
    SIMD_WIDTH,
    add,
    add_product,
    load,
    maximum,
    multiply,
    multiply_add,
    power_of_two,
    store,
    subtract,
    to_float64,
    zero_vector,
)


def aligned_zeros(shape: int | tuple[int, ...], dtype: DTypeLike) -> np.ndarray:
    """Return a zero array aligned to a cache line. Like np.zeros, it uses memory only once written.

    An unaligned 64-byte record, such as that of a job, would straddle two cache lines and cost two
    misses.
    """
    line, size = 64, math.prod(np.atleast_1d(shape).tolist()) * np.dtype(dtype).itemsize
    raw = np.zeros(size + line, np.uint8)
    offset = -raw.ctypes.data % line
    return raw[offset : offset + size].view(dtype).reshape(shape)


def squared_norm(x: np.ndarray) -> float:
    """Return ‖x‖², accumulated in float64; infinity on overflow.

    BLAS is avoided because its threads spin for 0.1 s after a call, which cost two workers on two
    cores a quarter of their speed.
    """
    with np.errstate(over="ignore"):
        return float(np.einsum("i,i", x.ravel(), x.ravel(), dtype=np.float64))


def prefetch(array: np.ndarray, index: int) -> None:
    """Prefetch the cache line of array[index]. Does nothing in plain Python.

    `index` must be >= 0 and may be out of bounds.
    """


def prefetch_once(array: np.ndarray, begin: int, end: int) -> None:
    """Prefetch array[begin:end], with end > begin, for a single read.

    The prefetch is non-temporal, so it does not evict other data from the larger caches.
    """


def _line_prefetch(locality: int) -> Callable:
    """Return an intrinsic that prefetches one cache line of an array.

    `locality` is 3 to load it into all caches, and 0 for a non-temporal prefetch.
    """

    @intrinsic
    def prefetch_line(typing, array, index):
        def emit(context, builder, signature, args):
            view = context.make_array(array)(context, builder, args[0])
            address = cgutils.get_item_pointer(context, builder, array, view, args[1:])
            pointer, number = cgutils.voidptr_t, cgutils.int32_t
            kind = ir.FunctionType(ir.VoidType(), [pointer, number, number, number])
            function = builder.module.declare_intrinsic("llvm.prefetch", [pointer], kind)
            read, data = number(0), number(1)
            where = builder.bitcast(address, pointer)
            builder.call(function, [where, read, number(locality), data])
            return context.get_dummy_value()

        return types.none(array, types.int64), emit

    return prefetch_line


_prefetch_line, _prefetch_line_once = _line_prefetch(3), _line_prefetch(0)


@overload(prefetch)
def _prefetch(array, index):
    """Implement `prefetch` for compiled code."""
    return lambda array, index: _prefetch_line(array, index)


@overload(prefetch_once)
def _prefetch_once(array, begin, end):
    """Implement `prefetch_once` for compiled code, with one instruction per cache line."""
    line = 64 // np.dtype(array.dtype.name).itemsize

    def prefetch_range(array, begin, end):
        for i in range(begin, end, line):
            _prefetch_line_once(array, i)
        _prefetch_line_once(array, end - 1)

    return prefetch_range


@intrinsic
def first_nonzero_byte(typing, marks):
    """Return the position in memory of the first nonzero byte of the nonzero int64 `marks`."""

    def emit(context, builder, signature, args):
        count = builder.cttz if sys.byteorder == "little" else builder.ctlz
        return builder.lshr(count(args[0], cgutils.true_bit), args[0].type(3))

    return types.int64(types.int64), emit


@intrinsic
def flattened(typing, array):
    """Return a 1-D view of a C-contiguous array, in kernels without reference counting.

    `reshape` calls a runtime check that takes as long as processing 30 elements.
    """
    if array.layout != "C":
        raise TypingError(f"flattened requires a C-contiguous array, got {array}")
    flat_type = array.copy(ndim=1)

    def emit(context, builder, signature, args):
        view = context.make_array(array)(context, builder, args[0])
        flat = context.make_array(flat_type)(context, builder)
        context.populate_array(
            flat, data=view.data, shape=[view.nitems], strides=[view.itemsize],
            itemsize=view.itemsize, meminfo=view.meminfo, parent=view.parent,
        )  # fmt: skip
        return flat._getvalue()

    return flat_type(array), emit


@intrinsic
def shifted(typing, array, offset):
    """Return a view with the same shape and strides whose data start `offset` elements later.

    The last `offset` elements of the view lie outside the array and must not be accessed.
    """

    def emit(context, builder, signature, args):
        view = context.make_array(array)(context, builder, args[0])
        view.data = builder.gep(view.data, [args[1]])
        return view._getvalue()

    return array(array, offset), emit


@inlined
def exp_nonpositive(x):
    """Return exp(x) for a scalar or SIMD vector x <= 0, with a relative error below 4e-16.

    Uses Cody-Waite reduction to |r| <= ln(2)/2 and the Taylor polynomial of degree 12, and builds
    the power of two in the exponent bits, so LLVM can vectorize it. Below -708 the result is
    exp(-708), about 3e-308. NaN stays NaN.
    """
    x = maximum(to_float64(x), -708.0)
    # 1.5 * 2**52: rounds to an integer
    rounded = multiply_add(x, 1.4426950408889634, 6755399441055744.0)
    k = subtract(6755399441055744.0, rounded)
    r = multiply_add(k, 1.42860682030941723212e-6, multiply_add(k, 6.93145751953125e-1, x))
    p = multiply_add(2.08767569878681e-09, r, 2.505210838544172e-08)  # 1/12!, 1/11!
    p = multiply_add(p, r, 2.755731922398589e-07)
    p = multiply_add(p, r, 2.7557319223985893e-06)
    p = multiply_add(p, r, 2.48015873015873e-05)
    p = multiply_add(p, r, 1.984126984126984e-04)
    p = multiply_add(p, r, 1.388888888888889e-03)
    p = multiply_add(p, r, 8.333333333333333e-03)
    p = multiply_add(p, r, 4.1666666666666664e-02)
    p = multiply_add(p, r, 1.6666666666666666e-01)
    p = multiply_add(p, r, 0.5)
    p = multiply_add(p, r, 1.0)
    p = multiply_add(p, r, 1.0)
    return multiply(p, power_of_two(rounded))


@inlined
def _is_uniform(scale):
    """Return True if all elements of the 1-D array `scale` are equal."""
    same = True
    for lane in range(1, scale.size):
        same = same and scale[lane] == scale[0]
    return same


@noinline
def add_scaled(out, scale, v):
    """Add each column of `v`, multiplied by its element of `scale`, to that column of `out`.

    A `scale` with a single element applies to all columns.
    """
    if _is_uniform(scale):  # one contiguous loop, which LLVM vectorizes
        flat_out, flat_v = flattened(out), flattened(v)
        for i in range(flat_v.size):
            flat_out[i] += scale[0] * flat_v[i]
    else:
        for i in range(v.shape[0]):
            for lane in range(v.shape[1]):
                out[i, lane] += scale[lane] * v[i, lane]


@noinline
def scale_columns(out, scale):
    """Multiply each column of `out` in place by its element of `scale`.

    A `scale` with a single element applies to all columns.
    """
    if not _is_uniform(scale):
        for i in range(out.shape[0]):
            for lane in range(out.shape[1]):
                out[i, lane] *= scale[lane]
    elif scale[0] != 1:
        flat = flattened(out)
        for i in range(flat.size):
            flat[i] *= scale[0]


@noinline
def set_zero(out):
    """Set all elements of the contiguous array `out` to zero."""
    flat = flattened(out)
    for i in range(flat.size):
        flat[i] = 0


@noinline
def repeat(out, pattern):
    """Fill `out` with repetitions of `pattern`, which must not be longer than `out`."""
    for i in range(pattern.size):
        out[i] = pattern[i]
    done = pattern.size
    while done < out.size:  # double the filled prefix with one contiguous copy
        rest = out[done : 2 * done]
        for i in range(rest.size):
            rest[i] = out[i]
        done *= 2


def new_norm_buffer(n_lanes: int) -> np.ndarray:
    """Return the `sums` buffer with which `squared_norms` computes the norms of `n_lanes` columns.

    It holds several independent partial sums per column.
    """
    return np.zeros(SIMD_WIDTH if n_lanes in (1, 2, 4, SIMD_WIDTH) else 2 * SIMD_WIDTH * n_lanes)


@noinline
def squared_distances(x, y, sums):
    """Set sums[j] = ‖x[:, j] − y[:, j]‖² for every column j, accumulating in float64."""
    _sum_squares(flattened(x), flattened(y), x.size // x.shape[0], sums)


@noinline
def squared_norms(x, sums):
    """Set sums[j] = ‖x[:, j]‖² for every column j, accumulating in float64."""
    _sum_squares(flattened(x), None, x.size // x.shape[0], sums)


@inlined
def flat_squared_norm(flat, sums):
    """Set sums[0] = ‖x‖² for a 1-D array. Inlined, for arrays of a few dozen elements."""
    _sum_squares(flat, None, 1, sums)


@inlined
def _add_square(sums, x, y, index):
    """Return sums + (x[index] − y[index])² for 1-D arrays, or sums + x[index]² if `y` is None.

    `sums` is a float64 scalar or SIMD vector, and determines how many elements are processed.
    """
    difference = to_float64(load(x, index, sums))
    if y is not None:
        difference = subtract(difference, to_float64(load(y, index, sums)))
    return add_product(sums, difference, difference)


@inlined
def _sum_squares(x, y, n_lanes, sums):
    """Set sums[j] = ‖x[:, j] − y[:, j]‖² for flattened arrays with `n_lanes` columns.

    If `y` is None, it counts as zero. Squares are first accumulated in partial sums, by index
    modulo ``sums.size``.
    """
    size, n_sums, done = x.size, sums.size, 0
    if n_sums == SIMD_WIDTH:  # the partial sums fit in registers
        even = odd = zero_vector(sums)
        while done + 2 * SIMD_WIDTH <= size:
            even = _add_square(even, x, y, done)
            odd = _add_square(odd, x, y, done + SIMD_WIDTH)
            done += 2 * SIMD_WIDTH
        if done + SIMD_WIDTH <= size:
            even = _add_square(even, x, y, done)
            done += SIMD_WIDTH
        store(sums, 0, add(even, odd))
    else:
        sums[:] = 0.0
        while done + n_sums <= size:
            for i in range(0, n_sums, SIMD_WIDTH):
                store(sums, i, _add_square(load(sums, i), x, y, done + i))
            done += n_sums
    _add_rest(x, y, done, n_lanes, sums)


@inlined
def _add_rest(x, y, done, n_lanes, sums):
    """Add the squares of x − y from index `done` on to `sums`, and total the sums by column."""
    for i in range(x.size - done):
        sums[i] = _add_square(sums[i], x, y, done + i)
    for lane in range(n_lanes):
        total, i = sums[lane], lane + n_lanes
        while i < sums.size:
            total += sums[i]
            i += n_lanes
        sums[lane] = total


@inlined
def copy_columns(out, first, x):
    """Copy `x` into the columns of `out` that start at column `first`."""
    if x.shape[1] == out.shape[1]:  # one contiguous, vectorized copy
        flat, target = flattened(x), flattened(out)
        for i in range(flat.size):
            target[i] = flat[i]
        return
    for i in range(x.shape[0]):
        for lane in range(x.shape[1]):
            out[i, first + lane] = x[i, lane]


@compiled([types.boolean(types.Array(kind, 2, "C")) for kind in (types.float64, types.float32)])
def is_finite(values):
    """Return True if a float array of shape (dim, lanes) contains no NaN or infinity."""
    flat = flattened(values)
    nonfinite = 0
    for i in range(flat.size):
        nonfinite |= flat[i] - flat[i] != 0
    return nonfinite == 0
