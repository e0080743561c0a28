"""Shared-memory schemes reach the known optimum of heterogeneous quadratics."""

from __future__ import annotations

import threading

import numpy as np
import pytest

import asgrad as ag
from asgrad._base.catalog import catalogue

pytestmark = pytest.mark.slow

DIM, N_ROUNDS, STEPSIZE = 12, 800, 0.005


class LockstepQuadratic(ag.Problem):
    """f_i(x) = a_i ‖x − c_i‖²/2, on threads that wait for each other after every draw.

    Pure asynchronous SGD weights a worker by its speed, so it minimizes f only at equal speeds.
    """

    dim = DIM

    def __init__(self, n_workers):
        self.n_workers = n_workers
        self.curvatures = 1.0 + np.arange(n_workers) / n_workers
        self.centers = 3.0 * (np.arange(n_workers) % 2) + np.arange(n_workers) / n_workers
        self.optimum = np.average(self.centers, weights=self.curvatures)
        self.n_calls, self.progress = 0, threading.Condition()

    def gradient(self, x, worker, draw=0, rng=None):
        with self.progress:
            self.n_calls += 1
            self.progress.notify_all()
            self.progress.wait_for(lambda: self.n_calls >= (draw + 1) * self.n_workers, 0.5)
        return self.curvatures[worker] * (x - self.centers[worker])

    def loss(self, x):
        return float(np.mean(self.curvatures * ((x[:, None] - self.centers) ** 2).sum(axis=0)) / 2)


def train(problem, scheme):
    workers = ag.SharedMemory(scheme=scheme, balanced=True)
    options = {"steps": N_ROUNDS * problem.n_workers, "evaluate_every": None}
    return ag.train(problem, "pure", STEPSIZE, workers=workers, **options).model


# PASSM trains each block on the data of its own thread, so it does not minimize f.
CASES = [(name, 4) for name in catalogue(ag.memory.schemes) if name != "passm"]
CASES += [("lpp", 6), ("lpp", 8), ("lpp:groups=1", 5), ("lpp:partial_from=7", 4), ("lap", 5)]
CASES += [("fsgdla:blocking=true", 4), ("fsgdla:groups=3,sampled=2,every=4", 6)]


@pytest.mark.parametrize(("scheme", "n_threads"), CASES)
def test_reaches_optimum_on_heterogeneous_quadratics(scheme, n_threads):
    problem = LockstepQuadratic(n_threads)
    np.testing.assert_allclose(train(problem, scheme), problem.optimum, atol=0.08)


def test_passm_block_converges_to_optimum_of_its_thread():
    problem = LockstepQuadratic(2)
    expected = np.repeat(problem.centers, DIM // 2)
    np.testing.assert_allclose(train(problem, "passm"), expected, atol=0.08)


def test_passm_plus_is_biased_toward_own_shard_and_warns(monkeypatch):
    """A block gets every gradient of its own thread and every second one of the other."""
    problem = LockstepQuadratic(2)
    monkeypatch.setattr(LockstepQuadratic, "is_split", True)
    with pytest.warns(ag.errors.AsgradWarning, match="split='shared'"):
        model = train(problem, "passm:alternate=true")
    weights = problem.curvatures * np.array([[2, 1], [1, 2]])
    expected = np.repeat(weights @ problem.centers / weights.sum(axis=1), DIM // 2)
    np.testing.assert_allclose(model, expected, atol=0.08)


def test_lpp_weights_group_by_its_size():
    """In groups of m = 2 and m = 1 threads, a coordinate gets (m + 1)/2m of the gradients."""
    problem = LockstepQuadratic(3)
    expected = np.average(problem.centers, weights=problem.curvatures * [0.75, 0.75, 1.0])
    assert abs(expected - problem.optimum) > 0.06
    np.testing.assert_allclose(train(problem, "lpp:every=2"), expected, atol=0.03)
