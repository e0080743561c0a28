# mypy: allow-untyped-defs
"""Encoding and decoding one block of the int2 wire format.

A block holds the float32 levels `low` and `high`, then two bytes for each group of eight values.
Bit i of the first byte is set if value i is negative, and bit i of the second byte if its magnitude
exceeds the block's root mean square. A level is the mean of the magnitudes that it stands for.

The root mean square is close to the best threshold for normal values, and it follows outliers. The
mean magnitude does not: with it, the residual of error feedback grew up to 30 times as large when a
few values of a block kept moving in one direction.

Sums are taken in float64, in eight partial sums by index modulo 8 that are then added in order.
The result therefore depends neither on the processor nor on the stride of the values.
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
    store,
    to_float64,
    zero_vector,
)
from asgrad.kernels.simd_elements import (
    absolute,
    count_bits,
    get_element,
    greater_bits,
    with_element,
)

GROUP = 8
"""Values per pair of bytes, which are those of one SIMD vector."""
LEVEL_BYTES = 8
_MIN_LEVEL = float(np.finfo(np.float32).tiny)  # some processes flush smaller values to zero
SIGNS = 1 - 2 * (np.arange(256)[:, None] >> np.arange(GROUP) & 1).astype(np.float32)
"""Row b has −1 in the places of the bits that are set in the byte b, and 1 elsewhere."""


@inlined
def quantize_int2(values, block):
    """Quantize `values` into one int2 `block`, and leave the quantization errors in `values`."""
    if has_dense_groups(values):
        _quantize(values, block, True)
    else:
        _quantize(values, block, False)


@inlined
def add_int2(block, values):
    """Decode one int2 `block` and add it to `values`."""
    levels = block[:LEVEL_BYTES].view(np.float32)
    if has_dense_groups(values):
        _add_levels(levels[0], levels[1], block, values, True)
    else:
        _add_levels(levels[0], levels[1], block, values, False)


@inlined
def _quantize(values, block, is_dense):
    zeros = to_float64(zero_vector(values))
    sums = zeros
    for first in range(0, values.size, GROUP):
        wide = to_float64(load_group(values, first, is_dense))
        sums = add(sums, multiply(wide, wide))
    threshold = np.sqrt(add_elements(sums) / values.size)

    low_sums, high_sums, n_high, offset = zeros, zeros, 0, np.uint64(LEVEL_BYTES)
    for first in range(0, values.size, GROUP):
        group = load_group(values, first, is_dense)
        magnitudes = to_float64(absolute(group))
        low_sums = add(low_sums, select_greater(magnitudes, threshold, 0.0, magnitudes))
        high_sums = add(high_sums, select_greater(magnitudes, threshold, magnitudes, 0.0))
        is_high = greater_bits(magnitudes, add(zeros, threshold))
        n_high += count_bits(is_high)
        block[offset] = greater_bits(zero_vector(values), group)
        block[offset + np.uint64(1)] = is_high
        offset += np.uint64(2)

    low, high = _level(low_sums, values.size - n_high), _level(high_sums, n_high)
    levels = block[:LEVEL_BYTES].view(np.float32)
    levels[0], levels[1] = low, high
    _add_levels(-low, -high, block, values, is_dense)


@inlined
def _level(sums, count):
    """Return the float32 mean of `count` magnitudes from their partial `sums`, or 0 for none."""
    level = np.float32(add_elements(sums) / max(count, 1))
    return np.float32(0) if level < _MIN_LEVEL else level


@inlined
def _add_levels(low, high, block, values, is_dense):
    """Add ±`low` or ±`high` to each of `values`, as the bits of `block` select."""
    zeros, offset = zero_vector(values), np.uint64(LEVEL_BYTES)
    for first in range(0, values.size, GROUP):
        signs = load(SIGNS, GROUP * block[offset])
        sides = load(SIGNS, GROUP * block[offset + np.uint64(1)])
        levels = select_greater(sides, np.float32(0), low, high)
        decoded = round_like(to_float64(multiply(signs, levels)), zeros)
        store_group(values, first, add(load_group(values, first, is_dense), decoded), is_dense)
        offset += np.uint64(2)


@inlined
def has_dense_groups(values):
    """Return True if `values` is contiguous and consists of whole groups.

    Callers branch on this and pass it on as a constant, so that the loops of the usual case are
    compiled without tests.
    """
    return values.strides[0] == values.itemsize and values.size % GROUP == 0


@inlined
def load_group(values, first, is_dense):
    """Return values[first : first + 8] as a SIMD vector, padded with zeros."""
    if is_dense:
        return load(values, first)
    group = zero_vector(values)
    for i in range(GROUP):
        if first + i < values.size:
            group = with_element(group, i, values[first + i])
    return group


@inlined
def store_group(values, first, group, is_dense):
    """Write the SIMD vector `group` to values[first : first + 8], without its padding."""
    if is_dense:
        store(values, first, group)
        return
    for i in range(GROUP):
        if first + i < values.size:
            values[first + i] = get_element(group, i)


@inlined
def add_elements(sums):
    """Return the sum of the elements of a SIMD vector, added in order."""
    total = 0.0
    for i in range(GROUP):
        total += get_element(sums, i)
    return total
