"""The numbers of a live run at one moment: what is done to them later changes none of them."""

from __future__ import annotations

import numpy as np
import pytest

import asgrad as ag
from asgrad.training import snapshot
from asgrad.training.server.server import ParameterServer
from asgrad.training.server.updates import ModelUpdater

DIM, N = 11, 3


class Played:
    """A server whose workers deliver in turn, whatever their gradients."""

    def __init__(self, text: str):
        recipe = ag.recipes.parse_recipe("test", text)
        problem = ag.problems.Quadratic(np.ones(DIM), n_workers=N)
        opening = recipe.method.begin(N, 0)
        numbers = ModelUpdater(problem, recipe, opening, np.ones(DIM), 0.1, "float64", {})
        self.server, self.numbers = ParameterServer(recipe.method, opening, N, numbers), numbers
        self.rng = np.random.default_rng(1)
        self.jobs = self.server.start(0.0).assigned

    def play(self, n_arrivals: int) -> None:
        """Let so many gradients arrive; worker 0 is the slowest."""
        for _ in range(n_arrivals):
            last = len(self.jobs) > 1 and self.rng.random() < 0.8
            job = self.jobs.pop(int(self.rng.integers(1, len(self.jobs))) if last else 0)
            orders = self.server.arrive(job, self.rng.standard_normal((DIM, 1)), 1.0)
            self.jobs = [job for job in self.jobs if self.server.expects(job)] + orders.assigned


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
def test_what_comes_later_is_not_in_it(text, monkeypatch):
    """Copied at once, and after so many arrivals; some of its pieces by the steps in between."""
    monkeypatch.setattr(snapshot, "_PIECE", 4)
    played = Played(text)
    for n_later in (1, 2, 3, 5, 8, 40):
        played.play(9)
        now = played.server.snapshot().arrays()
        later = played.server.snapshot()
        played.play(n_later)
        found = later.arrays()
        assert found.keys() == now.keys()
        for name, numbers in now.items():
            np.testing.assert_array_equal(found[name], numbers, err_msg=name)
    assert played.numbers.n_steps > 5


def test_a_snapshot_changes_no_bit_of_the_run():
    """Gradients that wait are held by it, and must be copied before they are added to."""
    one, other = Played("ringleader+polynomial"), Played("ringleader+polynomial")
    for _ in range(30):
        one.play(3)
        other.play(3)
        other.server.snapshot()
        np.testing.assert_array_equal(one.server.x, other.server.x)


def test_versions_are_held_until_they_are_copied():
    """Then their memory is used again, and they are in no other snapshot."""
    played = Played("pure")
    first = played.server.snapshot_of_model()
    played.play(30)
    read = {job.read_step for job in played.jobs} | {30}
    assert 0 not in read
    assert played.server.snapshot().arrays()["model_steps"].tolist() == sorted(read)
    np.testing.assert_array_equal(first.arrays()["models"][0], np.ones((DIM, 1)))
    played.play(1)
    assert 0 not in played.numbers._readers
