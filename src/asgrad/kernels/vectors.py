"""Loops over vectors and lanes that many kernels share, and what LLVM offers beyond Numba."""

from __future__ import annotations

import math
import sys
from collections.abc import Callable
from typing import Any

import numpy as np
from llvmlite import ir
from numba import types
from numba.core import cgutils
from numba.core.errors import TypingError
from numba.extending import intrinsic, overload

from asgrad.kernels.decorators import noinline, compiled, inlined
from asgrad.kernels.simd import (
    SIMD_WIDTH,
    maximum,
    load,
    minus,
    multiply_add,
    zero_vector,
    plus,
    plus_product,
    power_of_two,
    store,
    times,
    to_float64,
)


def aligned_zeros(shape: int | tuple[int, ...], dtype: Any) -> np.ndarray:
    """Return zeros that begin with a cache line; like np.zeros, they take memory once written to.

    What fills a line, such as a job's slot or a worker's record, would cost two misses astride two.
    """
    line, size = 64, math.prod(np.atleast_1d(shape).tolist()) * np.dtype(dtype).itemsize
    raw = np.zeros(size + line, np.uint8)
    offset = -raw.ctypes.data % line
    return raw[offset : offset + size].view(dtype).reshape(shape)


def squared_norm(x: np.ndarray) -> float:
    """Return ‖x‖², added up in float64; infinity where that overflows.

    Not by BLAS, whose threads would then spin for a tenth of a second on the workers' processors.
    """
    with np.errstate(over="ignore"):
        return float(np.einsum("i,i", x.ravel(), x.ravel(), dtype=np.float64))


def prefetch(array: np.ndarray, index: int) -> None:
    """Ask for the cache line where array[index] begins, without waiting; nothing in plain Python.

    `index` must be >= 0 and may lie outside of the array.
    """


def prefetch_once(array: np.ndarray, begin: int, end: int) -> None:
    """Ask likewise for array[begin:end], with end > begin, which is then read once.

    Its lines do not drive others out of the larger caches.
    """


def _line_prefetch(locality: int) -> Callable:
    """Return LLVM's prefetch of array[index], for reading; locality 3: into all caches, 0: once."""

    @intrinsic
    def prefetch_line(typing, array, index):
        def emit(context, builder, signature, args):
            view = context.make_array(array)(context, builder, args[0])
            place = cgutils.get_item_pointer(context, builder, array, view, args[1:])
            pointer, number = cgutils.voidptr_t, cgutils.int32_t
            kind = ir.FunctionType(ir.VoidType(), [pointer, number, number, number])
            function = builder.module.declare_intrinsic("llvm.prefetch", [pointer], kind)
            read, data = number(0), number(1)
            where = builder.bitcast(place, pointer)
            builder.call(function, [where, read, number(locality), data])
            return context.get_dummy_value()

        return types.none(array, types.int64), emit

    return prefetch_line


_ask_for_line, _ask_for_line_once = _line_prefetch(3), _line_prefetch(0)


@overload(prefetch)
def _prefetch(array, index):
    """Give compiled code the instruction."""
    return lambda array, index: _ask_for_line(array, index)


@overload(prefetch_once)
def _prefetch_once(array, begin, end):
    """Give compiled code the instructions, one a line."""
    line = 64 // np.dtype(array.dtype.name).itemsize

    def ask(array, begin, end):
        for i in range(begin, end, line):
            _ask_for_line_once(array, i)
        _ask_for_line_once(array, end - 1)

    return ask


@intrinsic
def first_marked(typing, marks):
    """Return which of eight bytes, of an int64 that is not 0, is the first in memory to be 1."""

    def emit(context, builder, signature, args):
        count = builder.cttz if sys.byteorder == "little" else builder.ctlz
        return builder.lshr(count(args[0], cgutils.true_bit), args[0].type(3))

    return types.int64(types.int64), emit


@intrinsic
def flattened(typing, array):
    """Return a view of a C array as one run of numbers; for kernels, which count no references.

    `reshape` calls a function that asks whether it can be done, which takes as long as 30 numbers.
    """
    if array.layout != "C":
        raise TypingError(f"flattened takes arrays without gaps, got {array}")
    run = array.copy(ndim=1)

    def emit(context, builder, signature, args):
        view = context.make_array(array)(context, builder, args[0])
        found = context.make_array(run)(context, builder)
        context.populate_array(
            found, data=view.data, shape=[view.nitems], strides=[view.itemsize],
            itemsize=view.itemsize, meminfo=view.meminfo, parent=view.parent,
        )  # fmt: skip
        return found._getvalue()

    return run(array), emit


@inlined
def exp_nonpositive(x):
    """Return exp(x) for x <= 0 to within 4e-16 relative, in a form that LLVM can vectorise.

    Of a number, or of eight. Cody-Waite reduction to |r| <= ln(2)/2 and the Taylor polynomial of
    degree 12; the power of two is built in the exponent bits. Below -708 the result is exp(-708)
    (about 3e-308), NaN stays NaN.
    """
    x = maximum(to_float64(x), -708.0)
    # 1.5 * 2**52: rounds to an integer
    shifted = multiply_add(x, 1.4426950408889634, 6755399441055744.0)
    k = minus(6755399441055744.0, shifted)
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
    return times(p, power_of_two(shifted))


@inlined
def _is_uniform(scale):
    """Say whether all lanes have the same scale."""
    same = True
    for lane in range(1, scale.size):
        same = same and scale[lane] == scale[0]
    return same


@noinline
def add_scaled(out, scale, v):
    """out[:, lane] += scale[lane] * v[:, lane], in place."""
    if _is_uniform(scale):  # one contiguous run, which LLVM vectorises
        flat_out, flat_v = flattened(out), flattened(v)
        for i in range(flat_v.size):
            flat_out[i] += scale[0] * flat_v[i]
    else:
        for i in range(v.shape[0]):
            for lane in range(v.shape[1]):
                out[i, lane] += scale[lane] * v[i, lane]


@noinline
def multiply(out, scale):
    """out[:, lane] *= scale[lane], in place."""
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
    """out = 0, in place."""
    flat = flattened(out)
    for i in range(flat.size):
        flat[i] = 0


@noinline
def repeat(out, few):
    """Fill `out`, which is no shorter, with the same few numbers over and over."""
    for i in range(few.size):
        out[i] = few[i]
    done = few.size
    while done < out.size:  # twice as many each time, in one run
        rest = out[done : 2 * done]
        for i in range(rest.size):
            rest[i] = out[i]
        done *= 2


def new_norm_buffer(n_lanes: int) -> np.ndarray:
    """Return the working space of `squared_norms`: so many sums, none of which waits for another."""
    return np.zeros(SIMD_WIDTH if n_lanes in (1, 2, 4, SIMD_WIDTH) else 2 * SIMD_WIDTH * n_lanes)


@noinline
def squared_distances(x, y, sums):
    """sums[lane] = ‖x − y‖² of every lane, in float64 whatever the blocks are."""
    _add_squares(flattened(x), flattened(y), x.size // x.shape[0], sums)


@noinline
def squared_norms(x, sums):
    """sums[lane] = ‖x‖² of every lane, likewise."""
    _add_squares(flattened(x), None, x.size // x.shape[0], sums)


@inlined
def flat_squared_norm(flat, sums):
    """sums[0] = ‖x‖² of a flat array, without a call: for a few dozen numbers."""
    _add_squares(flat, None, 1, sums)


@inlined
def _plus_square(sums, x, y, index):
    """Return sums + (x[index] − y[index])², of flat arrays; where `y` is None, sums + x[index]².

    Of eight neighbours, or one number, as `sums` are float64; whatever the arrays are.
    """
    apart = to_float64(load(x, index, sums))
    if y is not None:
        apart = minus(apart, to_float64(load(y, index, sums)))
    return plus_product(sums, apart, apart)


@inlined
def _add_squares(x, y, n_lanes, sums):
    """Add up squares apart, by their place modulo the size of `sums`, then those of each lane."""
    size, n_sums, done = x.size, sums.size, 0
    if n_sums == SIMD_WIDTH:  # they stay in registers
        one = two = zero_vector(sums)
        while done + 2 * SIMD_WIDTH <= size:
            one = _plus_square(one, x, y, done)
            two = _plus_square(two, x, y, done + SIMD_WIDTH)
            done += 2 * SIMD_WIDTH
        if done + SIMD_WIDTH <= size:
            one = _plus_square(one, x, y, done)
            done += SIMD_WIDTH
        store(sums, 0, plus(one, two))
    else:
        sums[:] = 0.0
        while done + n_sums <= size:
            for i in range(0, n_sums, SIMD_WIDTH):
                store(sums, i, _plus_square(load(sums, i), x, y, done + i))
            done += n_sums
    _add_rest(x, y, done, n_lanes, sums)


@inlined
def _add_rest(x, y, done, n_lanes, sums):
    """Add the squares from `done` on, fewer than there are sums, and then up those of each lane."""
    for i in range(x.size - done):
        sums[i] = _plus_square(sums[i], x, y, done + i)
    for lane in range(n_lanes):
        total, i = sums[lane], lane + n_lanes
        while i < sums.size:
            total += sums[i]
            i += n_lanes
        sums[lane] = total


@inlined
def copy_columns(out, first, x):
    """Copy `x` into the columns of `out` from `first` on."""
    if x.shape[1] == out.shape[1]:  # one contiguous run, several numbers at a time
        flat, target = flattened(x), flattened(out)
        for i in range(flat.size):
            target[i] = flat[i]
        return
    for i in range(x.shape[0]):
        for lane in range(x.shape[1]):
            out[i, first + lane] = x[i, lane]


@compiled([types.boolean(types.Array(kind, 2, "C")) for kind in (types.float64, types.float32)])
def is_finite(values):
    """Say whether no number is NaN or infinite; float of shape (dim, lanes)."""
    flat = flattened(values)
    found = 0
    for i in range(flat.size):
        found |= flat[i] - flat[i] != 0
    return found == 0
