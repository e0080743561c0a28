"""The order of summation of the matrix product, on which stored runs depend."""

from __future__ import annotations

import numpy as np
import pytest

from asgrad.kernels.matrix_product import FUSED, IN_PANELS, UNFUSED_NONZERO, multiply_matrices
from asgrad.problems.linear.panels import to_panels

pytestmark = pytest.mark.slow


def draw(rng, *shape):
    """Return multiples of 2^-20, whose products and their sums are exact in float64."""
    return (rng.integers(-(2**21), 2**21, shape) / 2**20).astype(np.float32)


def add_product(total, left, right, rounding):
    if rounding == FUSED:
        left = left.astype(np.float64)
    terms = [np.outer(column, row) for column, row in zip(left.T, right, strict=True)]
    for _ in range(0, rounding, 4):
        a, b, c, d, *terms = terms
        total = total + ((a + b) + (c + d))
    for term in terms:
        total = (total + term).astype(np.float32)
    return total


def in_random_order(rng, matrix):
    n_rows, n_columns = matrix.shape
    return (matrix.ravel(), n_columns, 1) if rng.integers(2) else (matrix.T.ravel(), 1, n_rows)


def test_product_keeps_its_order_of_summation():
    rng = np.random.default_rng(0)
    for n in [*range(1, 140), 200, *[64, 128, 256] * 5]:
        m, k = rng.integers(1, 140, 2).tolist()
        adds = bool(rng.integers(2))
        left = draw(rng, m, k) * (rng.random((m, k)) < rng.choice([0.02, 0.5, 1]))
        right = draw(rng, k, n)
        cases = [(rounding, in_random_order(rng, right)) for rounding in (FUSED, 0, k - k % 4)]
        if n % 64 == 0:
            panels = to_panels(right, 64).ravel(), 64, IN_PANELS
            cases += [(FUSED, panels), (UNFUSED_NONZERO, panels)]
        for rounding, b in cases:
            out = draw(rng, m + 1, n + 3)  # with a margin that must not change
            expected = out.copy()
            expected[:m, :n] = add_product(out[:m, :n] * adds, left, right, rounding)
            a = in_random_order(rng, left)
            multiply_matrices(out.ravel(), n + 3, a, b, (m, n, k), adds, rounding)
            np.testing.assert_array_equal(out, expected)
