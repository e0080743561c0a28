"""Estimated problem constants, checked against closed forms."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from numpy.testing import assert_allclose

import asgrad as ag
from asgrad.problems.torch import TorchProblem
from asgrad.theorems import Constants
from asgrad.theory import estimate_constants

pytestmark = pytest.mark.slow


def compute_hessian(problem) -> np.ndarray:
    """Return A of a quadratic, column by column, from its gradients."""
    at_zero = problem.full_gradient(np.zeros(problem.dim))
    columns = [problem.full_gradient(e) - at_zero for e in np.eye(problem.dim)]
    return np.stack(columns, axis=1)


@pytest.mark.parametrize(
    "problem",
    [
        ag.problems.Tridiagonal(7, n_workers=3, noise=0.5),
        ag.problems.Quadratic([0.5, 1, 4], n_workers=3, heterogeneity=2, noise=0.1, x0="ones"),
    ],
    ids=["tridiagonal", "quadratic"],
)
def test_quadratic_constants_are_exact(problem):
    constants = estimate_constants(problem)
    matrix, b = compute_hessian(problem), -problem.full_gradient(np.zeros(problem.dim))
    spectrum = np.linalg.eigvalsh(matrix)
    minimizer = np.linalg.solve(matrix, b)
    assert constants.smoothness == pytest.approx(spectrum[-1])
    assert constants.strong_convexity == pytest.approx(spectrum[0])
    assert constants.f_star == pytest.approx(problem.loss(minimizer))
    assert constants.gap == pytest.approx(problem.loss(problem.x0) - problem.loss(minimizer))
    assert constants.distance == pytest.approx(np.linalg.norm(problem.x0 - minimizer))
    assert constants.variance == pytest.approx(problem.dim * problem.noise**2)
    draws = [problem.gradient(problem.x0, 1, draw) for draw in range(4000)]
    assert np.var(draws, axis=0).sum() == pytest.approx(constants.variance, rel=0.1)
    assert constants.source("variance").error == 0


def test_unbounded_quadratic_is_reported(error_line):
    flat = ag.problems.Quadratic([0, 1], n_workers=2)
    constants = flat.known_constants()
    assert "f_star" not in constants
    assert constants["strong_convexity"] == 0


def least_squares(**options):
    """Two workers with two rows each, in one dimension: f_i(x) = mean (a x − y)²/2.

    Worker 0: rows (1, 0), (2, 2); worker 1: rows (1, 4), (3, 0). At x the gradients of the rows are
    a (a x − y): at x = 1 they are 1, 0 | −3, 9; the means 1/2 and 3, of both 7/4.
    """
    features, targets = np.array([[1.0], [2], [1], [3]]), np.array([0.0, 2, 4, 0])
    return ag.problems.LeastSquares(features, targets, n_workers=2, split="contiguous", **options)


def test_estimates_match_hand_calculation():
    constants = estimate_constants(least_squares(batch=1), [np.ones(1)], n_samples=400, f_star=0.0)
    assert_allclose(constants.heterogeneities, [(1 / 2 - 7 / 4) ** 2, (3 - 7 / 4) ** 2])
    assert constants.heterogeneity == pytest.approx(25 / 16)
    assert constants.gradient_bound == pytest.approx(3)
    # One row of two: (1 − 1/2)² for both, and (9 − 3)² for both: there is nothing to estimate.
    assert_allclose(constants.variances, [1 / 4, 36])
    assert constants.source("variance").n_samples == 400
    assert constants.source("f_star").how == "given"
    # L_i = mean a²: 5/2 and 5; f(0) = (0 + 4 + 16 + 0)/8.
    assert constants.smoothness == pytest.approx(5)
    assert constants.gap == pytest.approx(20 / 8)


def test_unknown_minimum_is_computed():
    """f(x) = (x² + (2x − 2)² + (x − 4)² + 9x²)/8 is least at 8/15, where it is (20 − 64/15)/8."""
    constants = estimate_constants(least_squares())
    assert constants.f_star == pytest.approx((20 - 64 / 15) / 8)
    assert constants.distance == pytest.approx(8 / 15)
    assert constants.variance == 0  # full gradients: rounding error is treated as zero
    assert "L-BFGS" in constants.source("f_star").how


def test_iid_data_has_zero_heterogeneity():
    problem = ag.problems.Logistic("breast-cancer", n_workers=3, split="shared", regularization=0.1)
    constants = estimate_constants(problem)
    assert constants.heterogeneity == 0
    assert constants.strong_convexity == 0.1


@pytest.mark.parametrize(("split", "largest"), [("contiguous", 5), ("shared", 15 / 4)])
def test_curvature_of_torch_module(split, largest):
    """A linear layer with (ŷ − y)²/2 is least squares, whose L is known: mean a²."""
    features, targets = np.array([[1.0], [2], [1], [3]]), np.array([[0.0], [2], [4], [0]])
    module = torch.nn.Linear(1, 1, bias=False).double()
    problem = TorchProblem(
        module, lambda out, y: 0.5 * ((out - y) ** 2).mean(), (features, targets), n_workers=2,
        split=split, x0="zeros",
    )  # fmt: skip
    constants = estimate_constants(problem)
    assert constants.smoothness == pytest.approx(largest)
    assert constants.gap == pytest.approx(64 / 15 / 8)
    assert "lower bound" in constants.source("smoothness").how


class Wave(ag.Problem):
    """f_0 = f_1 = cos x_0 + 2 sin x_1, whose second derivatives are −cos x_0 and −2 sin x_1."""

    n_workers, dim = 2, 2
    x0 = np.array([1.0, 0.0])

    def gradient(self, x, worker, draw=0, rng=None):
        return np.array([-np.sin(x[0]), 2 * np.cos(x[1])])

    def full_gradient(self, x):
        return self.gradient(x, 0)

    def local_gradient(self, x, worker):
        return self.gradient(x, worker)

    def loss(self, x):
        return float(np.cos(x[0]) + 2 * np.sin(x[1]))


def test_curvature_of_user_problem():
    constants = estimate_constants(Wave(), [np.zeros(2), np.array([0.0, 1.0])])
    assert constants.smoothness == pytest.approx(2 * np.sin(1), rel=1e-5)
    assert constants.f_star == pytest.approx(-3)


def test_constants_can_be_overridden(error_line):
    known = Constants(smoothness=2).replace(variance=3)
    assert known.source("variance").how == "given"
    assert "unknown" in str(known)
    assert "replace(f_star=...)" in str(known)
    assert repr(known) == "Constants(smoothness=2, variance=3)"
    assert "smoothness" in error_line(lambda: known.replace(smoothnes=1))
    assert ">= 0" in error_line(lambda: known.replace(variance=-1))
    assert "points must not be empty" in error_line(lambda: estimate_constants(Wave(), []))


def test_estimation_without_local_gradients():
    class Whole(Wave):
        local_gradient = ag.Problem.local_gradient

    constants = estimate_constants(Whole())
    assert constants.f_star == pytest.approx(-3)
    assert np.isnan([constants.smoothness, constants.variance, constants.heterogeneity]).all()
    assert "local_gradient" in str(constants)


def test_minimum_above_initial_loss_is_rejected(error_line):
    """It would give negative bounds, which every run violates."""
    assert "must be at most f_start" in error_line(lambda: Constants(f_start=0.7, f_star=5.0))


def test_table_shows_known_and_unknown_values():
    values = {row[0]: row[2] for row in Constants(smoothness=2.5).rows()}
    assert values.pop("smoothness") == "2.5"
    assert set(values.values()) == {"unknown"}
