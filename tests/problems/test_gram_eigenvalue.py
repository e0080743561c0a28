"""Tests of the largest eigenvalue of AᵀA."""

from itertools import pairwise

import numpy as np
import pytest
from scipy import sparse

import asgrad as ag
from asgrad.problems.linear import models as linear_models
from asgrad.problems.linear.gram_eigenvalue import largest_eigenvalue


@pytest.mark.parametrize("shape", [(2600, 200), (200, 2600)])
def test_large_dense_data_matches_singular_value(shape):
    rows = np.random.default_rng(0).normal(size=shape)
    expected = np.linalg.norm(rows, 2) ** 2
    assert largest_eigenvalue(sparse.csr_matrix(rows)) == pytest.approx(expected, rel=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize(("n_rows", "n_columns"), [(1201, 900), (1800, 400)])
def test_only_the_largest_shard_needs_the_dense_solver(n_rows, n_columns, monkeypatch):
    rng, solved = np.random.default_rng(n_rows), []
    rows = rng.normal(size=(n_rows, n_columns)) * (rng.random((n_rows, n_columns)) < 0.01)
    problem = ag.problems.Logistic(sparse.csr_matrix(rows), np.arange(n_rows) % 2, n_workers=3)
    shards = [problem.features[a:b].toarray() for a, b in pairwise(problem.shards.bounds)]
    expected = [np.linalg.norm(shard, 2) ** 2 / (4 * len(shard)) for shard in shards]
    monkeypatch.setattr(
        linear_models, "largest_eigenvalue", lambda a: solved.append(a) or largest_eigenvalue(a)
    )
    assert problem.smoothness == pytest.approx(max(expected), rel=1e-12)
    assert len(solved) == 1
    by_worker = ag.theory.estimate_constants(problem).smoothnesses
    assert by_worker == pytest.approx(expected, rel=1e-12)
    assert max(by_worker) == problem.smoothness
