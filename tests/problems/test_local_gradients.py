"""Tests of the exact local gradients ∇f_i."""

from __future__ import annotations

import numpy as np
import pytest
import torch

import asgrad as ag
from asgrad.problems.base import WHOLE
from asgrad.problems.torch import TorchProblem

pytestmark = pytest.mark.slow

MLP = torch.nn.Sequential(torch.nn.Linear(3, 4), torch.nn.Tanh(), torch.nn.Linear(4, 2))
RNG = np.random.default_rng(0)
ROWS, LABELS = RNG.normal(size=(23, 3)), RNG.integers(0, 2, 23)

PROBLEMS = {
    "quadratic": ag.problems.Quadratic([0.5, 1.0, 2.0], n_workers=3, heterogeneity=1.0, noise=2.0),
    "tridiagonal": ag.problems.Tridiagonal(5, n_workers=3, noise=2.0),
    "logistic": ag.problems.Logistic(
        ROWS, LABELS, n_workers=3, batch=2, regularizer="nonconvex", regularization=0.1
    ),
    "softmax shared": ag.problems.Softmax(ROWS, LABELS, n_workers=3, batch=2, split="shared"),
    "perceptron": ag.problems.Perceptron(ROWS, LABELS, hidden=(4,), n_workers=3, batch=2),
    "torch": TorchProblem(
        MLP, torch.nn.functional.cross_entropy, (ROWS, LABELS), n_workers=3, batch=2
    ),
}


@pytest.mark.parametrize("name", PROBLEMS)
def test_full_gradient_is_mean_of_local_gradients(name):
    problem, x = PROBLEMS[name], RNG.normal(size=PROBLEMS[name].dim)
    local = [problem.local_gradient(x, worker) for worker in range(problem.n_workers)]
    whole = problem.full_gradient(x)
    np.testing.assert_allclose(np.mean(local, axis=0), whole, rtol=1e-5, atol=1e-6)
    drawn = [problem.gradient(x, i) for i in range(3)]
    assert not np.allclose(np.mean(drawn, axis=0), whole, rtol=1e-3)


@pytest.mark.parametrize("name", PROBLEMS)
def test_whole_draw_gives_local_gradient_in_every_lane(name):
    problem = PROBLEMS[name]
    x = np.ascontiguousarray(RNG.normal(size=(problem.dim, 3)))
    out, workspace = np.empty_like(x), problem.workspace(3)
    scratch, picks = np.empty(workspace[0]), np.arange(workspace[1])
    packed = problem.packed(np.float64)
    problem.kernels().gradient(*packed, x, 1, WHOLE, 5, out, scratch, picks)
    for lane in range(3):
        expected = problem.local_gradient(x[:, lane], 1)
        np.testing.assert_allclose(out[:, lane], expected, rtol=1e-5, atol=1e-6)


def test_missing_local_gradient_is_reported(error_line):
    class Own(ag.Problem):
        n_workers, dim = 2, 1

        def gradient(self, x, worker, draw, rng):
            return x

        def loss(self, x):
            return 0.0

        def full_gradient(self, x):
            return x

    message = error_line(lambda: Own().local_gradient(np.zeros(1), 0))
    assert "Own: this operation needs ∇f_worker, so define local_gradient(x, worker)" in message
    assert "worker must be an integer <= 2, got 3" in error_line(
        lambda: PROBLEMS["quadratic"].local_gradient(np.zeros(3), 3)
    )
