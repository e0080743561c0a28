"""Shared-memory schemes in virtual time, against real threads and steps worked out by hand."""

from __future__ import annotations

from types import SimpleNamespace

import numpy as np
import pytest

import asgrad as ag
from asgrad.experiments.papers.harness import virtual_threads
from asgrad.experiments.papers.harness.virtual_threads import (
    expected_steps,
    gradient_cost,
    simulate_threads,
)

pytestmark = pytest.mark.slow


def make_problem(n_workers):
    return ag.problems.Perceptron("digits", hidden=(4,), n_workers=n_workers, split="shared")


def test_gradient_cost_counts_multiplications():
    """The layers have 12 and 8 parameters: 20 forward, 8 backward and 20 for the gradient."""
    assert gradient_cost((3, 3, 2), 0, 20) == 1
    assert gradient_cost((3, 3, 2), 0, 6) == (20 + 8 + 6) / 48
    assert gradient_cost((3, 3, 2), 12, 20) == (20 + 8) / 48


def test_one_thread_matches_real_thread():
    problem = make_problem(1)
    ((_, steps, model),) = simulate_threads(ag.memory.ASSM(), problem, 0.1, np.array([20.0]), 3)
    real = ag.train(
        problem, "pure", 0.1, workers=ag.SharedMemory(scheme="assm"), steps=steps, seed=3
    )
    np.testing.assert_allclose(model, real.model, atol=1e-6)


@pytest.fixture
def views(monkeypatch):
    """Give worker i the gradient i + 1 and every job its mean duration; record the views."""
    seen = []

    def sampled(model, worker, draw):
        seen.append(model[0, 0])
        return np.full(model.shape, worker + 1.0)

    rng = SimpleNamespace(gamma=lambda *_: 1.0, choice=lambda n, *_, **__: np.arange(n))
    monkeypatch.setattr(virtual_threads, "Gradients", lambda *_: SimpleNamespace(sampled=sampled))
    monkeypatch.setattr(virtual_threads, "default_rng", lambda _: rng)
    return seen


def test_passm_writes_only_own_block(views):
    problem, scheme = make_problem(2), ag.memory.PASSM()
    ((_, steps, model),) = simulate_threads(scheme, problem, 1.0, np.array([1.0]), 0)
    assert steps == 2 <= expected_steps(scheme, problem, 1.0)
    np.testing.assert_allclose(problem.x0 - model, np.repeat([1, 2], problem.dim // 2), atol=1e-6)


def test_averaging_arrives_late_and_loses_no_step(views):
    """At 2 s the copies have moved by 2 and 2, since thread 1 is about to write its second step.

    At 4 s they have moved by 4 and 6, which the averaging changes by +1 and −1 at 5.5 s.
    """
    problem, scheme = make_problem(2), ag.memory.LAP(groups=2, every=2)
    ((_, _, model),) = simulate_threads(scheme, problem, 1.0, np.array([6.0]), 0, latency=1.5)
    moved = problem.x0[0] - np.reshape(views, (-1, 2)).T
    np.testing.assert_allclose(moved, [[0, 1, 2, 3, 4, 5, 7], [0, 2, 4, 6, 8, 10, 11]], atol=1e-5)
    np.testing.assert_allclose(problem.x0 - model, 9, atol=1e-5)
