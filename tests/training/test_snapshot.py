"""Snapshots are isolated from later steps."""

from __future__ import annotations

import numpy as np
import pytest

import asgrad as ag
from asgrad.training import snapshot
from asgrad.training.server.server import ParameterServer
from asgrad.training.server.updates import ModelUpdater

DIM, N = 11, 3


class RandomRun:
    """A server fed with random gradients."""

    def __init__(self, text: str):
        recipe = ag.methods.recipes.parse_recipe("test", text)
        problem = ag.problems.Quadratic(np.ones(DIM), n_workers=N)
        method_init = recipe.method.begin(N, 0)
        updater = ModelUpdater(problem, recipe, method_init, np.ones(DIM), 0.1, "float64", {})
        self.server, self.updater = ParameterServer(recipe.method, method_init, N, updater), updater
        self.rng = np.random.default_rng(1)
        self.jobs = self.server.start(0.0).assigned

    def play(self, n_arrivals: int) -> None:
        """Deliver `n_arrivals` gradients; the oldest job arrives least often."""
        for _ in range(n_arrivals):
            last = len(self.jobs) > 1 and self.rng.random() < 0.8
            job = self.jobs.pop(int(self.rng.integers(1, len(self.jobs))) if last else 0)
            actions = self.server.arrive(job, self.rng.standard_normal((DIM, 1)), 1.0)
            self.jobs = [job for job in self.jobs if self.server.expects(job)] + actions.assigned


@pytest.mark.parametrize(
    "text",
    [
        "pure+adam",
        "ringleader+polynomial+heavy-ball",
        "ringleader+delay-compensation:decay=0.9",
        "rennala:batch=5",
        "ace",
    ],
)
def test_later_steps_do_not_change_snapshot(text, monkeypatch):
    monkeypatch.setattr(snapshot, "_CHUNK", 4)
    run = RandomRun(text)
    for n_later in (1, 2, 3, 5, 8, 40):
        run.play(9)
        now = run.server.snapshot().arrays()
        later = run.server.snapshot()
        run.play(n_later)
        actual = later.arrays()
        assert actual.keys() == now.keys()
        for name, values in now.items():
            np.testing.assert_array_equal(actual[name], values, err_msg=name)
    assert run.updater.n_steps > 5


def test_snapshot_does_not_change_run():
    saved_run, twin_run = RandomRun("ringleader+polynomial"), RandomRun("ringleader+polynomial")
    for _ in range(30):
        saved_run.play(3)
        twin_run.play(3)
        twin_run.server.snapshot()
        np.testing.assert_array_equal(saved_run.server.x, twin_run.server.x)


def test_versions_are_held_until_copied():
    run = RandomRun("pure")
    first = run.server.updater.snapshot_of_model()
    run.play(30)
    read = {job.read_step for job in run.jobs} | {30}
    assert 0 not in read
    assert run.server.snapshot().arrays()["model_steps"].tolist() == sorted(read)
    np.testing.assert_array_equal(first.arrays()["models"][0], np.ones((DIM, 1)))
    run.play(1)
    assert 0 not in run.updater._readers
