"""Tests of the cache of packed problem data."""

from __future__ import annotations

import copy
import gc
import pickle
import threading
from dataclasses import dataclass

import numpy as np
import pytest

import asgrad as ag

pytestmark = pytest.mark.slow


def logistic() -> ag.problems.Logistic:
    """Eight rows for two workers."""
    rng = np.random.default_rng(0)
    return ag.problems.Logistic((rng.normal(size=(8, 3)), np.tile([-1.0, 1.0], 4)), n_workers=2)


def record_packings(problem, monkeypatch) -> list[str]:
    """Return a list that records the dtype of every later call of `pack`."""
    packings, pack = [], type(problem).pack
    monkeypatch.setattr(
        type(problem),
        "pack",
        lambda self, dtype: packings.append(np.dtype(dtype).name) or pack(self, dtype),
    )
    return packings


def test_concurrent_callers_share_one_copy(monkeypatch):
    problem = logistic()
    packings = record_packings(problem, monkeypatch)
    result = []
    ready = threading.Barrier(4)

    def ask(dtype):
        ready.wait()
        result.append(problem.packed(dtype))

    kinds = ("float64", np.float64, np.dtype("float64"), "float64")
    threads = [threading.Thread(target=ask, args=(dtype,)) for dtype in kinds]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len({id(packed.values) for packed in result}) == 1
    assert problem.packed("float32").values.dtype == np.float32
    assert packings == ["float64", "float32"]


def test_changes_between_runs_are_seen():
    problem = logistic()
    before = problem.packed("float64")
    trace = ag.simulate("pure", "linear", n_workers=2, steps=20)
    first = ag.replay(trace, problem, 0.5)
    values = before.values.copy()
    del before
    gc.collect()
    problem.features.data *= 2.0
    problem.regularization = 0.25
    assert problem.packed("float64").values[0] == 0.25
    np.testing.assert_array_equal(
        problem.packed("float64").values[1 : 1 + 24], 2.0 * values[1 : 1 + 24]
    )
    second = ag.replay(trace, problem, 0.5)
    assert (first.models != second.models).any()


def test_cache_is_not_copied_or_pickled():
    problem = logistic()
    size = len(pickle.dumps(problem))
    held = problem.packed("float64")
    assert len(pickle.dumps(problem)) == size
    other = copy.copy(problem)
    other.regularization = 0.5
    assert other.packed("float64").values[0] == 0.5
    assert held.values[0] == 0.0
    assert pickle.loads(pickle.dumps(problem)).packed("float64").values[0] == 0.0


def test_cache_does_not_keep_problem_alive():
    from asgrad.problems.base import _PACKED

    problem = logistic()
    packed = problem.packed("float64")
    assert problem in _PACKED
    n_known = len(_PACKED)
    del problem
    gc.collect()
    assert len(_PACKED) < n_known
    assert packed.values.size


def test_unhashable_problem_can_be_packed():

    @dataclass(eq=True)
    class Compared(ag.problems.Tridiagonal):
        dim: int = 4

        def __post_init__(self):
            super().__init__(self.dim, n_workers=2)

    assert Compared().packed("float64").values.size == 7


def test_training_run_packs_once(monkeypatch):
    problem = logistic()
    packings = record_packings(problem, monkeypatch)
    threads = ag.Threads()
    for n_runs in (1, 2):
        ag.train(problem, "pure", 0.1, steps=20, workers=threads)
        assert packings == ["float64"] * n_runs


def test_subclass_may_have_an_attribute_named_share():
    class Noisy(ag.problems.Logistic):
        _share = 0.1

    data = np.eye(4), [0, 1, 0, 1]
    trace = ag.simulate("pure", "fixed", n_workers=2, steps=3)
    own, plain = (kind(*data, n_workers=2) for kind in (Noisy, ag.problems.Logistic))
    np.testing.assert_allclose(*(ag.replay(trace, each, 0.1).models for each in (own, plain)))
