# mypy: allow-untyped-defs
"""A checksum of a model that a kernel can compute on the side, in parts and in any order.

With w_i the model's 32-bit words, it is 2³² + (Σ (2 i + 1) · (w_i xor ⌊w_i / 2¹⁶⌋) mod 2³²).
Changing one word always changes it. A CRC-32 took as long as compressing the model.
"""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np

from asgrad.kernels.decorators import inlined

SMALLEST_CHECKSUM = 1 << 32
"""Larger than any CRC-32, which tells the two apart in stored runs."""


@inlined
def sum_words(values, first):
    """Return the checksum's terms for the contiguous `values`, which start at index `first`."""
    words = values.view(np.uint32)
    factor = np.uint32(2 * first * (values.itemsize // 4) + 1)
    total = np.uint32(0)
    for i in range(words.size):
        mixed = np.uint32(words[i] ^ words[i] >> np.uint32(16))  # or two sign bits would cancel
        total = np.uint32(total + np.uint32(mixed * factor))
        factor = np.uint32(factor + np.uint32(2))
    return total


def combine_sums(sums: Iterable[int]) -> int:
    """Return the checksum of a model from the results of `sum_words` for all its parts."""
    return SMALLEST_CHECKSUM + sum(map(int, sums)) % SMALLEST_CHECKSUM


def compute_checksum(model: np.ndarray) -> int:
    """Return the checksum of an array of float32 or float64."""
    return combine_sums([sum_words(np.ascontiguousarray(model).reshape(-1), 0)])
