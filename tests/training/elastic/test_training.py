"""Elastic training in processes, compared with its simulation."""

from __future__ import annotations

import pytest

pytest.importorskip("torch")

import asgrad as ag
from asgrad.errors import ArgumentTypeError
from asgrad.problems.networks import digits_mlp

pytestmark = pytest.mark.slow


def test_synchronous_training_matches_simulation():
    """The same batches, averaged in float32 and in float64."""
    problem = digits_mlp(2, hidden=8, split="shared", batch=16)
    real = ag.elastic.train(problem, 0.2, "norm-bounded:beta=1", steps=30, seed=3)
    virtual = ag.elastic.schedule(problem, 0.2, "norm-bounded:beta=1", steps=30, seed=3)
    assert real.model == pytest.approx(virtual.model, abs=1e-6)
    assert real.loss == pytest.approx(virtual.loss[[0, -1]], rel=1e-5)
    assert real.gradient == pytest.approx(virtual.gradient, rel=1e-3)
    assert real.times[-1] > 0


def test_train_requires_torch_problem(error_line):
    problem = ag.problems.Softmax("digits")
    text = error_line(lambda: ag.elastic.train(problem, 0.1), ArgumentTypeError)
    assert text.startswith("train: problem must be a TorchProblem")
