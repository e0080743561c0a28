"""Law: methods that correct for non-IID data reach the optimum of heterogeneous quadratics."""

from __future__ import annotations

import numpy as np
import pytest
from numpy.testing import assert_allclose

import asgrad as ag
from asgrad import gossip
from asgrad._base.catalog import catalogue

pytestmark = pytest.mark.slow

DIM, GAMMA, STEPS = 3, 0.1, 600
EXACT = [
    "dsgt",
    "dsgt:atc=true",
    "d2",
    "detag:weights=half",
    "detag:weights=half,momentum=0.3",
    "detag:weights=half,gossiped=false",
    "detag-star:weights=half",
    "defacto",
    "defacto:graph=star,rounds=3",
]
"""Recipes that converge to the optimum with exact gradients and a constant stepsize."""
BIASED = ["d-psgd", "local-gossip", "choco", "ad-psgd"]
"""Recipes that only reach a neighborhood of it."""


class HeterogeneousQuadratic(ag.Problem):
    """f_i(x) = xᵀ A_i x / 2 − b_iᵀ x, with the optimum (Σ A_i)⁻¹ Σ b_i.

    The Hessians differ too. With a shared Hessian, the mean model would follow gradient descent
    even for biased methods.
    """

    dim = DIM

    def __init__(self, n_workers: int):
        rng = np.random.default_rng(n_workers)
        rotations = np.linalg.qr(rng.normal(size=(n_workers, DIM, DIM)))[0]
        eigenvalues = rng.uniform(0.3, 1.2, (n_workers, 1, DIM))
        self.n_workers = n_workers
        self.a = (rotations * eigenvalues) @ rotations.transpose(0, 2, 1)
        self.b = rng.normal(scale=3.0, size=(n_workers, DIM))

    def gradient(self, x, worker, draw=0, rng=None):
        return self.a[worker] @ x - self.b[worker]

    def full_gradient(self, x):
        return self.a.mean(axis=0) @ x - self.b.mean(axis=0)

    def loss(self, x):
        return float(x @ self.a.mean(axis=0) @ x / 2 - self.b.mean(axis=0) @ x)


def final_error(recipe: str, n_workers: int) -> np.ndarray:
    """Return the final mean model minus the optimum, for workers of unequal speed."""
    problem = HeterogeneousQuadratic(n_workers)
    trace = ag.simulate(recipe, "linear", n_workers=n_workers, steps=STEPS)
    model = ag.replay(trace, problem, GAMMA, evaluations=1).models[:, 0]
    return model - np.linalg.solve(problem.a.sum(axis=0), problem.b.sum(axis=0))


@pytest.mark.parametrize("n_workers", [4, 5])
@pytest.mark.parametrize("recipe", EXACT)
def test_reaches_known_optimum(recipe, n_workers):
    assert_allclose(final_error(recipe, n_workers), 0, atol=1e-8)


@pytest.mark.parametrize("recipe", BIASED)
def test_biased_methods_miss_optimum(recipe):
    """Shows that the problem can distinguish exact methods from biased ones."""
    assert np.linalg.norm(final_error(recipe, 4)) > 1e-3


def test_every_method_is_classified():
    assert {recipe.partition(":")[0] for recipe in EXACT + BIASED} == set(catalogue(gossip))
