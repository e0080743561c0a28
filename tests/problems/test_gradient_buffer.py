"""A user's gradient functions may all return the same array."""

import numpy as np
from numpy.testing import assert_allclose

import asgrad as ag
from asgrad.experiments.advice.candidates import _is_non_iid
from asgrad.theory.gradients import Gradients

CENTERS = np.array([[0.0, 0.0], [3.0, 0.0], [0.0, 6.0]])


def test_reused_buffer():
    buffer = np.empty(2)

    def local(x, worker):
        return np.subtract(x, CENTERS[worker], out=buffer)

    for full in (None, lambda x: np.subtract(x, [1, 2], out=buffer)):
        problem = ag.Problem(
            gradient=local, local_gradient=local, full_gradient=full, loss=sum, dim=2, n_workers=3
        )
        assert_allclose(problem.full_gradient(np.zeros(2)), [-1, -2])
        assert_allclose(problem.with_pooled_data().gradient(np.zeros(2), 1), [-1, -2])
        assert _is_non_iid(problem, "gradient_norm", 0.1)


def test_reused_buffer_of_a_gradient_that_runs_skip():
    class Bowl(ag.Problem):
        n_workers, dim, evaluates_gradient, buffer = 1, 2, False, np.empty(2)

        def loss(self, x):
            return x @ x

        def gradient(self, x, worker=0, draw=0, rng=None):
            return np.multiply(2, x, out=self.buffer)

        full_gradient = gradient

    assert_allclose(Gradients(Bowl()).full(np.eye(2))[1], 2 * np.eye(2))
