"""User-defined metrics returned by `on_evaluation`."""

from __future__ import annotations

import numpy as np
import pytest

import asgrad as ag
from asgrad.training.evaluation import Evaluator
from asgrad.training.snapshot import Snapshot
from asgrad.training.tensorboard import tensorboard_callback

pytestmark = pytest.mark.slow


class Square(ag.Problem):
    """f(x) = x²/2 with x_0 = 1."""

    n_workers, dim, x0, evaluates_gradient = 1, 1, np.ones(1), False

    def gradient(self, x, worker, draw=0, rng=None):
        return x

    def loss(self, x):
        return x[0] ** 2 / 2


PROBLEM = Square()
VIRTUAL = {"workers": ag.Virtual("linear"), "evaluate_every": 1.0}


def size(step, model):
    """Report one metric always and another only at odd steps."""
    return {"size": abs(model[0])} | ({"odd": step} if step % 2 else {})


@pytest.mark.parametrize("options", [VIRTUAL, {}, {"workers": ag.SharedMemory()}])
def test_metrics_survive_resume(options, tmp_path):
    options = {**options, "checkpoints": ag.Checkpoints(tmp_path), "on_evaluation": size}
    ag.train(PROBLEM, "pure", 0.5, steps=3, **options)
    run = ag.train(PROBLEM, "pure", 0.5, steps=6, resume=True, **options)
    assert {0, 3, 6} <= set(run.steps)
    np.testing.assert_array_equal(run.metrics["size"], 0.5**run.steps)
    np.testing.assert_array_equal(run.metrics["odd"], np.where(run.steps % 2, run.steps, np.nan))


def test_stop_key_stops_run():
    def callback(model):
        return {"size": model[0], "stop": model[0] < 0.1}

    run = ag.train(PROBLEM, "pure", 0.5, steps=99, on_evaluation=callback, **VIRTUAL)
    assert (run.status, run.trace.n_steps, list(run.metrics)) == ("callback", 4, ["size"])


@pytest.mark.parametrize(
    ("returned", "text"),
    [
        ({"f1": "good"}, "the f1 that on_evaluation returns must be a number, got 'good'"),
        ({"f1": np.ones(3)}, "the f1 that on_evaluation returns must be a number"),
        ({1: 1.0}, "must be strings, got 1"),
    ],
)
def test_invalid_metrics_are_rejected(returned, text, error_line):
    assert text in error_line(
        lambda: ag.train(PROBLEM, "pure", 0.5, steps=2, on_evaluation=lambda: returned, **VIRTUAL)
    )


def test_metrics_are_logged_to_tensorboard(tmp_path):
    events = pytest.importorskip("tensorboard.backend.event_processing.event_accumulator")
    with tensorboard_callback(tmp_path, size) as log:
        run = ag.train(PROBLEM, "pure", 0.5, steps=3, on_evaluation=log, **VIRTUAL)
    values = events.EventAccumulator(str(tmp_path)).Reload().Scalars("size")
    assert [(scalar.step, scalar.value) for scalar in values] == [(s, 0.5**s) for s in run.steps]


def test_booleans_none_and_scalar_arrays_are_converted():
    returned = {"none": None, "true": True, "one": np.ones(1), "stop": 1}
    run = ag.train(PROBLEM, "pure", 0.5, steps=9, on_evaluation=lambda: returned, **VIRTUAL)
    assert run.status == "callback"
    np.testing.assert_array_equal([values[0] for values in run.metrics.values()], [np.nan, 1, 1])


def test_checkpoint_omits_evaluation_in_progress():
    """Otherwise a run resumed from it would lack that evaluation's metrics."""
    evaluator = Evaluator(PROBLEM, "float64", [], lambda: {"n": len(saved())}, background=False)

    def saved():
        return evaluator.checkpoint_state()["evaluations"]

    evaluator.submit(0, 0.0, Snapshot({"models": [np.ones((1, 1))]}, {}, []))
    evaluator.close()
    assert (evaluator.metrics, len(saved())) == ({"n": {0: 0}}, 1)
