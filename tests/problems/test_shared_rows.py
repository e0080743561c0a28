"""Draws that list their samples compute the same bits as problems that copy them."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pandas as pd
import pytest
from numpy.testing import assert_array_equal

import asgrad as ag
from asgrad.experiments.comparison.replays.executor import ReplayPool, Validation
from asgrad.problems import shared_rows
from asgrad.problems.shared_rows import SharedRows

RNG = np.random.default_rng(0)
X = RNG.normal(size=(103, 6)) * (RNG.random((103, 6)) < 0.6)
Y = X[:, :3].argmax(axis=1)
FORWARD = {"gradient_norm": False, "evaluation_rows": 20}


@pytest.fixture(autouse=True)
def share_small_data(monkeypatch):
    monkeypatch.setattr(shared_rows, "_MIN_ENTRIES", 0)


def assert_same_runs(actual, expected):
    assert isinstance(actual.features, SharedRows)
    trace = ag.simulate("pure", "linear", n_workers=4, steps=12)
    runs = [ag.replay(trace, problem, 0.1, evaluations=3) for problem in (actual, expected)]
    for name in ("models", "loss", "gradient_norm", "accuracy", "test_loss"):
        assert_array_equal(*(getattr(run, name) for run in runs))
    assert_array_equal(actual.smoothness, expected.smoothness)


@pytest.mark.parametrize(
    ("kind", "model"),
    [
        (ag.problems.Softmax, {}),
        (ag.problems.Softmax, {"batch": 3}),
        (ag.problems.Perceptron, {"batch": 3, "redraw_x0": True}),
        (ag.problems.Perceptron, {"batch": 3, "redraw_x0": True, **FORWARD}),
    ],
)
@pytest.mark.parametrize(
    "data",
    [
        {"split": "dirichlet", "alpha": 2},
        {"equal": True, "test": 0.2},
        {"equal": True, "test": (-X[:9], Y[:9])},
    ],
)
def test_shared_draw_equals_the_copied_draw(kind, model, data):
    problem = kind(X, Y, n_workers=4, **model, **data)
    shared = problem._with_shared_rows().redraw(3)
    copied = problem.redraw(3)
    assert_same_runs(shared, copied)
    assert_same_runs(shared._with_validation(0.2, True), copied._with_validation(0.2, True))


def test_table_is_shared_unless_its_preprocessing_is_redrawn():
    table = pd.DataFrame(X, columns=list("abcdef")).assign(y=Y)
    drawn = ag.problems.Softmax(table, label="y", n_workers=4)._with_shared_rows().redraw(3)
    assert_same_runs(drawn, ag.problems.Softmax(table, label="y", n_workers=4, seed=3))
    refitted = ag.problems.Softmax(table, label="y", n_workers=4, test=0.2)
    assert refitted._with_shared_rows() is refitted


def test_subclasses_and_modified_data_keep_their_matrices():
    class Mine(ag.problems.Softmax):
        pass

    modified = ag.problems.Softmax(X, Y)
    modified.targets[:10] = 0
    for problem in (Mine(X, Y), modified):
        assert problem._with_shared_rows() is problem


def test_points_of_a_sweep_share_one_copy_for_all_draws():
    problem = ag.problems.Perceptron(X, Y, n_workers=4, batch=3, test=0.2)
    pools = [ReplayPool({"": problem}, 1, cached={}) for _ in range(2)]
    keys = [(0, None), (1, None), (2, Validation(0.2, True))]
    packed = [pool._redraw(problem, *key).packed("float32") for pool in pools for key in keys]
    assert all(each.values is packed[0].values for each in packed)
    assert pools[0]._redraw(problem, 0) is problem


def test_threads_draw_and_pack_a_subclass_in_turn():
    events = []

    def work():
        events.append("begin")
        time.sleep(0.01)
        events.append("end")

    class Mine(ag.problems.Softmax):
        def redraw(self, seed):
            work()
            return super().redraw(seed)

        def pack(self, dtype):
            work()
            return super().pack(dtype)

    problem = Mine(X, Y, n_workers=4, test=0.2)
    pool = ReplayPool({"": problem}, 1, cached={})
    with ThreadPoolExecutor(3) as threads:
        draws = list(threads.map(lambda seed: pool._redraw(problem, seed), (1, 2, 3)))
        list(threads.map(lambda drawn: drawn.packed("float32"), draws))
    assert set(events[::2]) == {"begin"}
