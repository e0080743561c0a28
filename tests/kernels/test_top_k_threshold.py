"""The threshold of top-k selection on values with many zeros."""

import numpy as np

from asgrad.kernels.top_k import N_BINS, threshold


def test_threshold_selects_like_a_stable_sort():
    rng = np.random.default_rng(0)
    for k in rng.integers(1, 13, size=300):
        values = rng.normal(size=12).round(1) * (rng.random(12) < rng.random())
        cutoff, ties = threshold(values.view(np.int64), 12, k, np.zeros(N_BINS, np.int64))
        sizes = np.abs(values).view(np.int64)
        kept = [*np.flatnonzero(sizes > cutoff), *np.flatnonzero(sizes == cutoff)[:ties]]
        assert sorted(kept) == sorted(np.argsort(-np.abs(values), kind="stable")[:k])


def test_too_few_nonzero_values_need_no_histogram():
    values, bins = np.array([0.0, -2.0, 0.0, 1.0, 0.0]), np.full(N_BINS, -1)
    assert threshold(values.view(np.int64), 5, 3, bins) == (0, 1)
    assert (bins == -1).all()
