"""Measures of one's own, which a run keeps."""

from __future__ import annotations

import numpy as np
import pytest

import asgrad as ag
from asgrad.training.evaluation import Evaluator
from asgrad.training.snapshot import Snapshot
from asgrad.training.tensorboard import tensorboard_callback


class Square(ag.Problem):
    """x²/2, from 1."""

    n_workers, dim, x0, evaluates_gradient = 1, 1, np.ones(1), False

    def gradient(self, x, worker, draw=0, rng=None):
        return x

    def loss(self, x):
        return x[0] ** 2 / 2


PROBLEM = Square()
VIRTUAL = {"workers": ag.Virtual("linear"), "evaluate_every": 1.0}


def size(step, model):
    """Two measures, of which one is not always taken."""
    return {"size": abs(model[0])} | ({"odd": step} if step % 2 else {})


@pytest.mark.parametrize("options", [VIRTUAL, {}, {"workers": ag.SharedMemory()}])
def test_numbers_by_name_are_kept_over_a_resume(options, tmp_path):
    """Each step halves x."""
    options = {**options, "checkpoints": ag.Checkpoints(tmp_path), "on_evaluation": size}
    ag.train(PROBLEM, "pure", 0.5, steps=3, **options)
    run = ag.train(PROBLEM, "pure", 0.5, steps=6, resume=True, **options)
    assert {0, 3, 6} <= set(run.steps)
    np.testing.assert_array_equal(run.metrics["size"], 0.5**run.steps)
    np.testing.assert_array_equal(run.metrics["odd"], np.where(run.steps % 2, run.steps, np.nan))


def test_stop_among_them_ends_the_run():
    def look(model):
        return {"size": model[0], "stop": model[0] < 0.1}

    run = ag.train(PROBLEM, "pure", 0.5, steps=99, on_evaluation=look, **VIRTUAL)
    assert (run.status, run.trace.n_steps, list(run.metrics)) == ("callback", 4, ["size"])


@pytest.mark.parametrize(
    ("said", "text"),
    [
        ({"f1": "good"}, "the f1 that on_evaluation returns must be a number, got 'good'"),
        ({"f1": np.ones(3)}, "the f1 that on_evaluation returns must be a number"),
        ({1: 1.0}, "must be named by texts, got 1"),
    ],
)
def test_what_is_no_number_by_name_is_refused(said, text, refused):
    assert text in refused(
        lambda: ag.train(PROBLEM, "pure", 0.5, steps=2, on_evaluation=lambda: said, **VIRTUAL)
    )


def test_tensorboard_has_them(tmp_path):
    events = pytest.importorskip("tensorboard.backend.event_processing.event_accumulator")
    with tensorboard_callback(tmp_path, size) as log:
        run = ag.train(PROBLEM, "pure", 0.5, steps=3, on_evaluation=log, **VIRTUAL)
    found = events.EventAccumulator(str(tmp_path)).Reload().Scalars("size")
    assert [(one.step, one.value) for one in found] == [(s, 0.5**s) for s in run.steps]


def test_truths_and_nothing_are_numbers_too():
    said = {"none": None, "true": True, "one": np.ones(1), "stop": 1}
    run = ag.train(PROBLEM, "pure", 0.5, steps=9, on_evaluation=lambda: said, **VIRTUAL)
    assert run.status == "callback"
    np.testing.assert_array_equal([found[0] for found in run.metrics.values()], [np.nan, 1, 1])


def test_a_checkpoint_has_no_evaluation_that_is_still_being_measured():
    """A run that goes on from it would never have its metrics."""
    evaluator = Evaluator(PROBLEM, "float64", [], lambda: {"n": len(saved())}, background=False)

    def saved():
        return evaluator.checkpoint_state()["evaluations"]

    evaluator.submit(0, 0.0, Snapshot({"models": [np.ones((1, 1))]}, {}, []))
    evaluator.close()
    assert (evaluator.metrics, len(saved())) == ({"n": {0: 0}}, 1)
