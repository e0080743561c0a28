"""Jobs of several gradients, compared with closed forms on f(x) = ½ Σ a_i x_i²."""

import numpy as np
import pytest

import asgrad as ag
from asgrad.work import Accumulation, LocalSteps

CURVATURE, X0 = np.array([1.0, 0.25]), np.array([2.0, -3.0])
N_JOBS, STEPSIZE = 4, 0.05


class Diagonal(ag.Problem):
    dim, n_workers, evaluates_gradient = 2, 1, False

    def gradient(self, x, worker, draw=0, rng=None):
        return CURVATURE * x

    def loss(self, x):
        return float(CURVATURE @ x**2) / 2


def final_model(work):
    trace = ag.simulate(("pure", work), "fixed", n_workers=1, steps=N_JOBS)
    return ag.replay(trace, Diagonal(), STEPSIZE, x0=X0).models.ravel()


def test_accumulation_sums_gradients_at_one_model():
    expected = (1 - STEPSIZE * 3 * CURVATURE) ** N_JOBS * X0
    assert final_model(Accumulation(3)) == pytest.approx(expected)


@pytest.mark.parametrize(("pseudo_gradient", "scale"), [(False, 1 / 0.1), (True, 1.0)])
def test_local_steps_deliver_the_model_difference(pseudo_gradient, scale):
    difference = 1 - (1 - 0.1 * CURVATURE) ** 3
    expected = (1 - STEPSIZE * scale * difference) ** N_JOBS * X0
    work = LocalSteps(3, 0.1, pseudo_gradient=pseudo_gradient)
    assert final_model(work) == pytest.approx(expected)


def test_counts_must_match_the_workers(error_line):
    assert "each of the 3 workers, got 2" in error_line(lambda: Accumulation([1, 2]).gradients(3))
