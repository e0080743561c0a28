"""Evaluations that a comparison saves do not change its curves."""

from __future__ import annotations

from functools import partial

import numpy as np
import pytest

import asgrad as ag
from asgrad.experiments.comparison.replays import executor
from asgrad.problems import Perceptron, Softmax, dataset_problem


@pytest.mark.long
@pytest.mark.parametrize("split", ["shared", "iid"])
@pytest.mark.parametrize("model", [Softmax, Perceptron, partial(Perceptron, gradient_norm=False)])
def test_curves_equal_those_of_complete_evaluations(model, split, monkeypatch):
    monkeypatch.setattr(dataset_problem, "_MIN_SAMPLED_PRODUCTS", 0)
    features = np.random.default_rng(0).normal(size=(6300, 3))
    training, test = ((rows, rows.argmax(axis=1)) for rows in np.split(features, [6000]))
    problem = model(training, test=test, n_workers=2, split=split, batch=4)
    options = {"metric": "loss", "until_time": 12, "evaluations": 6, "seeds": 2}
    fast = ag.compare(problem, "linear", ["pure"], **options)

    replay_chunk = executor.replay_chunk
    monkeypatch.setattr(
        executor,
        "replay_chunk",
        lambda chunk, drawn, *_: replay_chunk(chunk._replace(skips_test=False), drawn),
    )
    complete = ag.compare(problem, "linear", ["pure"], **options)
    assert any("/loss/sampled" in key.method for key in fast.tuning.results)
    for key, result in fast.tuning.results.items():
        np.testing.assert_array_equal(result.loss, complete.tuning.results[key].loss)
        assert np.isnan(result.accuracy).all() == ("/loss/sampled" in key.method)
    for key, result in fast.results.items():
        np.testing.assert_array_equal(result.test_loss, complete.results[key].test_loss)
        assert np.isfinite(result.test_loss).all()
