"""Rows are drawn as NumPy's generators draw them."""

from __future__ import annotations

import numpy as np
import pytest

from asgrad.problems.torch.sampling import BatchSampler


@pytest.mark.parametrize("size", [1, 2, 3, 64, 1437, 10_000, 10_001, 5_000_000])
def test_it_is_what_numpy_chooses(size):
    """Seeds of one word and of two, some rows and all, and where NumPy goes another way."""
    rng = np.random.default_rng(size)
    for seed in (0, 1, 2**32 - 1, 2**32, 2**63 - 1, *rng.integers(2**63, size=60).tolist()):
        for count in {1, min(size, 33), min(size, 300)}:
            expected = np.random.default_rng(seed).choice(size, count, replace=False)
            np.testing.assert_array_equal(BatchSampler(seed).choice(size, count), expected)
