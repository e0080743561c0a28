# mypy: allow-untyped-defs
"""Encoding and decoding one block of the int2z wire format, in which zeros stay zero.

An update consists of blocks of 1024 values, of which the last may be shorter.

A block holds four ascending float32 levels, then two bytes for each group of eight values. Value i
decodes to level number 2 u + v, where u is bit i of the first byte and v that of the second.

The encoder splits a block at three multiples of the root mean square of its nonzero values, takes
the mean of each part as a level, and rounds every value to the nearest level. If the block contains
a zero, the level of that part is zero. Two of the other three levels then go to the sign that has
the larger sum of squares, so under error feedback the signs take turns.

The level zero is stored as −0.0, because adding that changes no bit, not even the sign of a zero.

Sums are taken in eight partial sums by index modulo 8 that are then added in order. The result
therefore depends neither on the processor nor on the stride of the values.
"""

from __future__ import annotations

import numpy as np

from asgrad.kernels import inlined
from asgrad.kernels.simd import (
    add,
    load,
    multiply,
    round_like,
    select_greater,
    subtract,
    to_float64,
    zero_vector,
)
from asgrad.kernels.simd_elements import absolute, count_bits, greater_bits
from asgrad.kernels.vectors import prefetch
from asgrad.methods.parts.encoders.two_bits import (
    GROUP,
    SIGNS,
    add_elements,
    has_dense_groups,
    load_group,
    store_group,
)

HEADER_BYTES = 16
_MIN_LEVEL = 4 * float(np.finfo(np.float32).tiny)  # half of it must survive flushing to zero
# The splits of a block with zeros. The best ones for normal values are 0.61, 0.38 and 1.24. These
# add 1% to that error, and leave a smaller residual with heavy tails and outliers.
_ONLY, _INNER, _OUTER = 0.7, 0.45, 1.4


@inlined
def quantize_int2z(values, block, ahead):
    """Quantize `values` into one int2z `block`, and leave the quantization errors in `values`.

    Meanwhile, as many elements of each array in the tuple `ahead` are prefetched.
    """
    levels = block[:HEADER_BYTES].view(np.float32)
    if has_dense_groups(values):
        _fit_levels(values, levels, ahead, True)
        _round_to_levels(values, levels, block, ahead, True)
    else:
        _fit_levels(values, levels, ahead, False)
        _round_to_levels(values, levels, block, ahead, False)


@inlined
def add_int2z(block, values):
    """Decode one int2z `block` and add it to `values`."""
    _add_selected(block[:HEADER_BYTES].view(np.float32), block, values)


@inlined
def add_scaled_int2z(block, weight, values, scratch):
    """Add `weight` times the sum of 0 and one int2z `block` to `values`; `scratch` holds four."""
    levels = block[:HEADER_BYTES].view(np.float32)
    for i in range(levels.size):
        scratch[i] = weight * (levels[i] + np.float32(0))
    _add_selected(scratch, block, values)


@inlined
def _add_selected(levels, block, values):
    if has_dense_groups(values):
        _add_levels(levels, block, values, True)
    else:
        _add_levels(levels, block, values, False)


@inlined
def _fit_levels(values, levels, ahead, is_dense):
    """Write the four `levels` of a block of `values`. Either all are finite, or all are NaN."""
    rms, has_zero = _measure(values, is_dense)
    low, middle, high = -1.0, 0.0, 1.0
    if has_zero:
        is_mirrored = _leans_negative(values, is_dense)
        low, middle, high = (-_OUTER, -_INNER, _ONLY) if is_mirrored else (-_ONLY, _INNER, _OUTER)
    _write_means(values, low * rms, middle * rms, high * rms, levels, ahead, is_dense)
    if has_zero:
        levels[2 if middle < 0 else 1] = 0
    is_finite = np.isfinite(rms)
    for i in range(levels.size):
        is_finite &= np.isfinite(levels[i])
    for i in range(levels.size):
        if not is_finite:
            levels[i] = np.nan
        elif abs(levels[i]) < _MIN_LEVEL:
            levels[i] = -0.0


@inlined
def _measure(values, is_dense):
    """Return the root mean square of the nonzero `values`, and whether there are others."""
    zeros = zero_vector(values)
    squares = to_float64(zeros)
    n_nonzero = 0
    for first in range(0, values.size, GROUP):
        group = load_group(values, first, is_dense)
        wide = to_float64(group)
        squares = add(squares, multiply(wide, wide))
        n_nonzero += count_bits(greater_bits(absolute(group), zeros))
    return np.sqrt(add_elements(squares) / max(n_nonzero, 1)), n_nonzero < values.size


@inlined
def _leans_negative(values, is_dense):
    """Return True if the negative `values` have a larger sum of squares than the positive ones."""
    sums = to_float64(zero_vector(values))
    for first in range(0, values.size, GROUP):
        wide = to_float64(load_group(values, first, is_dense))
        sums = add(sums, multiply(wide, absolute(wide)))
    return add_elements(sums) < 0


@inlined
def _write_means(values, low, middle, high, levels, ahead, is_dense):
    """Write to `levels` the means of the four parts into which three thresholds split `values`.

    An empty part gets one of its thresholds, which keeps the levels in order.
    """
    zeros = zero_vector(values)
    lows = _repeat(low, values)
    middles = _repeat(middle, values)
    highs = _repeat(high, values)
    sums_0 = sums_1 = sums_2 = sums_3 = zeros
    n_above_low = n_above_middle = n_above_high = 0
    for first in range(0, values.size, GROUP):
        group = load_group(values, first, is_dense)
        _prefetch_all(ahead, first >> 1)
        above_low = select_greater(group, lows, group, zeros)
        above_middle = select_greater(group, middles, group, zeros)
        sums_0 = add(sums_0, select_greater(group, lows, zeros, group))
        sums_1 = add(sums_1, select_greater(group, middles, zeros, above_low))
        sums_2 = add(sums_2, select_greater(group, highs, zeros, above_middle))
        sums_3 = add(sums_3, select_greater(group, highs, group, zeros))
        n_above_low += count_bits(greater_bits(group, lows))
        n_above_middle += count_bits(greater_bits(group, middles))
        n_above_high += count_bits(greater_bits(group, highs))
    n_padding = -values.size % GROUP  # zeros that were counted with the last group
    n_above_low -= n_padding if low < 0 else 0
    n_above_middle -= n_padding if middle < 0 else 0
    levels[0] = _mean(sums_0, values.size - n_above_low, low)
    levels[1] = _mean(sums_1, n_above_low - n_above_middle, middle)
    levels[2] = _mean(sums_2, n_above_middle - n_above_high, high)
    levels[3] = _mean(sums_3, n_above_high, high)


@inlined
def _prefetch_all(arrays, index):
    for array in arrays:
        prefetch(array, index)


@inlined
def _mean(sums, count, default):
    return add_elements(sums) / count if count > 0 else default


@inlined
def _repeat(number, values):
    """Return a SIMD vector with the dtype of `values` whose elements are `number`."""
    return subtract(values.dtype.type(number), zero_vector(values))  # adding 0 would change −0.0


@inlined
def _round_to_levels(values, levels, block, ahead, is_dense):
    """Write the bits of each value's nearest level to `block`, and subtract that level."""
    level_0, level_1, level_2, level_3 = _repeat_levels(levels, values)
    low = _repeat((np.float64(levels[0]) + levels[1]) / 2, values)
    middle = _repeat((np.float64(levels[1]) + levels[2]) / 2, values)
    high = _repeat((np.float64(levels[2]) + levels[3]) / 2, values)
    offset = np.uint64(HEADER_BYTES)
    for first in range(0, values.size, GROUP):
        group = load_group(values, first, is_dense)
        _prefetch_all(ahead, values.size + first >> 1)
        upper_level = select_greater(group, high, level_3, level_2)
        lower_level = select_greater(group, low, level_1, level_0)
        level = select_greater(group, middle, upper_level, lower_level)
        store_group(values, first, subtract(group, level), is_dense)
        is_upper = greater_bits(group, middle)
        is_odd = is_upper & greater_bits(group, high) | ~is_upper & greater_bits(group, low)
        block[offset] = is_upper
        block[offset + np.uint64(1)] = is_odd
        offset += np.uint64(2)


@inlined
def _add_levels(levels, block, values, is_dense):
    """Add to each of `values` the level that the bits of `block` select."""
    level_0, level_1, level_2, level_3 = _repeat_levels(levels, values)
    zeros = zero_vector(values)
    offset = np.uint64(HEADER_BYTES)
    for first in range(0, values.size, GROUP):
        is_lower = _unpack_signs(block[offset], zeros)
        is_even = _unpack_signs(block[offset + np.uint64(1)], zeros)
        lower_level = select_greater(is_even, zeros, level_0, level_1)
        upper_level = select_greater(is_even, zeros, level_2, level_3)
        level = select_greater(is_lower, zeros, lower_level, upper_level)
        store_group(values, first, add(load_group(values, first, is_dense), level), is_dense)
        offset += np.uint64(2)


@inlined
def _unpack_signs(byte, like):
    """Return a SIMD vector of the type of `like`, with −1 for each set bit and 1 for the others."""
    return round_like(to_float64(load(SIGNS, GROUP * byte)), like)


@inlined
def _repeat_levels(levels, values):
    """Return each of the four `levels` as a SIMD vector with the dtype of `values`."""
    return (
        _repeat(levels[0], values),
        _repeat(levels[1], values),
        _repeat(levels[2], values),
        _repeat(levels[3], values),
    )
