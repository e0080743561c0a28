"""Tests of the largest eigenvalue of AᵀA."""

import numpy as np
import pytest
from scipy import sparse

from asgrad.problems.gram_eigenvalue import largest_eigenvalue


@pytest.mark.parametrize("shape", [(2600, 200), (200, 2600)])
def test_large_dense_data_matches_singular_value(shape):
    rows = np.random.default_rng(0).normal(size=shape)
    expected = np.linalg.norm(rows, 2) ** 2
    assert largest_eigenvalue(sparse.csr_matrix(rows)) == pytest.approx(expected, rel=1e-12)
