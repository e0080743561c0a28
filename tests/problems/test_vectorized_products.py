"""Matrix products have the bits of sums taken in order, for any number of models."""

import numpy as np
import pytest
from numpy.testing import assert_array_equal
from scipy import sparse

from asgrad.problems import quadratic
from asgrad.problems.linear import kernels as linear

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("dtype", ["float32", "float64"])]


def multiply_in_order(a, x):
    return sum(np.outer(column, row) for column, row in zip(a.T, x, strict=True))


@pytest.mark.parametrize("has_scratch", [True, False])
def test_quadratic(dtype, has_scratch):
    rng = np.random.default_rng(0)
    for dim, width in rng.integers(1, [40, 10], size=(60, 2)):
        a, x = (rng.normal(size=(dim, n)).astype(dtype) for n in (dim, width))
        a, size = a + a.T, x.size if has_scratch else x.size // 2
        out, scratch = np.full_like(x, np.nan), np.full(x.size + 8, 7, dtype)
        quadratic._dense_product(a.ravel(), x, out, scratch[:size])
        assert_array_equal(out, multiply_in_order(a, x))
        assert_array_equal(scratch[size:], 7)  # SIMD stores have no bounds checks


def test_linear_model(dtype):
    rng = np.random.default_rng(0)
    for width in range(1, 10):
        a = (rng.normal(size=(6, 9)) * (rng.random((6, 9)) < 0.6)).astype(dtype)
        rows, x = sparse.csr_matrix(a), rng.normal(size=(9, width)).astype(dtype)
        data = np.pad(rows.data, (linear.FEATURES, 0)), rows.indices, rows.indptr.astype(np.int64)
        z, out = np.zeros((6 + 4, width), dtype), np.zeros((9 + 4, width), dtype)
        linear.compute_scores(*data, x, 0, np.arange(6), 0, 6, z[:6])
        linear._add_transposed_product(*data, z[:6], 0, np.arange(6), 0, 6, out[:9])
        assert_array_equal(z, np.pad(multiply_in_order(a, x), ((0, 4), (0, 0))))
        assert_array_equal(out, np.pad(multiply_in_order(a.T, z[:6]), ((0, 4), (0, 0))))
