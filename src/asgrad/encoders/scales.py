"""What the levels of a bucket are measured in."""

from __future__ import annotations

import math

import numpy as np

from asgrad.kernels import noinline
from asgrad.kernels.simd import SIMD_WIDTH, maximum, load, minus, zero_vector, plus, store, to_float64

_APART = 32
SCALE_SCRATCH = 3 * _APART
"""Numbers of working space: what is added up apart need not wait for another."""


MEAN_ABS, NORM, RANGE = range(3)
"""How the unit follows from a bucket's numbers: twice their mean size; their norm by the level that
it is sent as; or from the least to the largest of them, by the number of levels but one."""


@noinline
def _ends(values, apart):
    """Return the least and the largest number; NaN for both, if one is not finite.

    Eight at a time, which stay in registers: through `apart` this took most of an encoding.
    """
    least, most, sick, done = np.float64(values[0]), np.float64(values[0]), 0.0, 0
    if values.size >= SIMD_WIDTH:
        zero = zero_vector(values)
        ill, high = zero, load(values, 0)
        low = minus(zero, high)  # the largest of −v
        while done + SIMD_WIDTH <= values.size:
            some = load(values, done)
            high, low = maximum(high, some), maximum(low, minus(zero, some))
            ill = plus(ill, minus(some, some))
            done += SIMD_WIDTH
        store(apart, 0, to_float64(low))
        store(apart, SIMD_WIDTH, to_float64(high))
        store(apart, 2 * SIMD_WIDTH, to_float64(ill))
        for i in range(SIMD_WIDTH):
            least, most = min(least, -apart[i]), max(most, apart[SIMD_WIDTH + i])
            sick += apart[2 * SIMD_WIDTH + i]
    for i in range(done, values.size):
        value = np.float64(values[i])
        least, most, sick = min(least, value), max(most, value), sick + (value - value)
    return least + sick, most + sick


@noinline
def _total(values, by, is_squared, sums):
    """Return Σ |v|/by, or Σ (v/by)², added up in one order whatever stands beside them."""
    for i in range(_APART):
        sums[i] = 0.0
    for start in range(0, values.size, _APART):
        some = values[start : start + _APART]
        for i in range(some.size):
            share = abs(np.float64(some[i])) / by
            sums[i] += share * share if is_squared else share
    total = 0.0
    for i in range(_APART):
        total += sums[i]
    return total


@noinline
def bucket_scale(rule, levels, values, apart):
    """Return (least, unit) of a bucket; the unit is NaN if a number is not finite.

    `levels` is what the rule divides by; `apart` working space, float64 of shape (N_APART,).
    """
    if rule == MEAN_ABS:
        return 0.0, 2.0 * _total(values, 1.0, False, apart) / values.size
    least, most = _ends(values, apart)
    if rule == RANGE:
        return least, (most - least) / levels
    most = max(-least, most)  # divided by, so that the squares do not overflow
    if most == 0.0:
        return 0.0, 0.0
    return 0.0, most * math.sqrt(_total(values, most, True, apart)) / levels
