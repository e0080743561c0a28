"""Which of many numbers are the largest in size."""

from __future__ import annotations

import numpy as np

from asgrad.kernels.decorators import noinline

N_BINS = (1 << 11) + 1
"""The last is for numbers that are in none."""
MAGNITUDE_MASK = 2**63 - 1
"""All bits of a float64 but its sign: as an integer never negative, and rising with it to NaN."""


@noinline
def threshold(bits, count, k, bins):
    """Return (t, m): the k largest of `count` >= k are those above t, and m of those that are t.

    `bits` are those of float64 numbers. By the bin that the k-th largest falls into, of some 2^11
    from the least to the largest; then by finer ones within that bin. `bins` has N_BINS.
    """
    low, high, left = np.int64(MAGNITUDE_MASK), np.int64(0), k
    for i in range(count):
        size = bits[i] & MAGNITUDE_MASK
        low, high = min(low, size), max(high, size)
    while True:
        shift = 0
        while (high - low) >> shift >= N_BINS - 1:
            shift += 1
        b = (high - low) >> shift
        for i in range(b + 2):
            bins[i] = 0
        for i in range(count):
            size = bits[i] & MAGNITUDE_MASK
            bins[(size - low) >> shift if low <= size <= high else b + 1] += 1
        while bins[b] < left:
            left -= bins[b]
            b -= 1
        low += b << shift
        if bins[b] == left:
            return low - 1, 0
        if shift == 0:
            return low, left
        if high - low >> shift > 0:  # else the bin ends beyond all numbers, and may beyond int64
            high = low + (1 << shift) - 1
