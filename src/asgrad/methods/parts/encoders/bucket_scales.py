# mypy: allow-untyped-defs
"""Per-bucket scales for quantization."""

from __future__ import annotations

import math

import numpy as np

from asgrad.kernels import noinline
from asgrad.kernels.simd import (
    SIMD_WIDTH,
    add,
    load,
    maximum,
    store,
    subtract,
    to_float64,
    zero_vector,
)

_N_PARTIALS = 32
SCALE_SCRATCH = 3 * _N_PARTIALS
"""Size of the float64 scratch buffer, which holds independent partial results."""


MEAN_ABS, NORM, RANGE = range(3)
"""Rules for a bucket's scale: twice the mean magnitude, norm / levels, or (max − min) / levels."""


@noinline
def _min_max(values, partials):
    """Return the minimum and maximum of `values`; both are NaN if any value is not finite.

    The accumulators are SIMD vectors in registers. Keeping them in `partials` dominated the
    encoding time.
    """
    smallest, largest, nan_sum, done = np.float64(values[0]), np.float64(values[0]), 0.0, 0
    if values.size >= SIMD_WIDTH:
        zero = zero_vector(values)
        nan_vector, high = zero, load(values, 0)
        low = subtract(zero, high)  # running maximum of −v
        while done + SIMD_WIDTH <= values.size:
            vector = load(values, done)
            high, low = maximum(high, vector), maximum(low, subtract(zero, vector))
            nan_vector = add(nan_vector, subtract(vector, vector))
            done += SIMD_WIDTH
        store(partials, 0, to_float64(low))
        store(partials, SIMD_WIDTH, to_float64(high))
        store(partials, 2 * SIMD_WIDTH, to_float64(nan_vector))
        for i in range(SIMD_WIDTH):
            smallest, largest = min(smallest, -partials[i]), max(largest, partials[SIMD_WIDTH + i])
            nan_sum += partials[2 * SIMD_WIDTH + i]
    for i in range(done, values.size):
        value = np.float64(values[i])
        smallest, largest, nan_sum = (
            min(smallest, value),
            max(largest, value),
            nan_sum + (value - value),
        )
    return smallest + nan_sum, largest + nan_sum


@noinline
def _scaled_sum(values, divisor, is_squared, sums):
    """Return Σ |v|/divisor or Σ (v/divisor)², summed in a fixed order."""
    for i in range(_N_PARTIALS):
        sums[i] = 0.0
    for start in range(0, values.size, _N_PARTIALS):
        chunk = values[start : start + _N_PARTIALS]
        for i in range(chunk.size):
            ratio = abs(np.float64(chunk[i])) / divisor
            sums[i] += ratio * ratio if is_squared else ratio
    total = 0.0
    for i in range(_N_PARTIALS):
        total += sums[i]
    return total


@noinline
def bucket_scale(rule, levels, values, partials):
    """Return the (offset, scale) of a bucket; the scale is NaN if a value is not finite.

    Parameters
    ----------
    rule : int
        `MEAN_ABS`, `NORM` or `RANGE`. The offset is the minimum for `RANGE` and otherwise 0.
    levels : float
        Divisor of the norm or the range.
    values : ndarray of shape (n,)
        Values of the bucket.
    partials : ndarray of float64, shape (SCALE_SCRATCH,)
        Scratch buffer.
    """
    if rule == MEAN_ABS:
        return 0.0, 2.0 * _scaled_sum(values, 1.0, False, partials) / values.size
    smallest, largest = _min_max(values, partials)
    if rule == RANGE:
        return smallest, (largest - smallest) / levels
    largest = max(-smallest, largest)  # dividing by this keeps the squares from overflowing
    if largest == 0.0:
        return 0.0, 0.0
    return 0.0, largest * math.sqrt(_scaled_sum(values, largest, True, partials)) / levels
