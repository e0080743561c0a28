"""Tests of the prepared replays that the chunks of a comparison share."""

from __future__ import annotations

import numpy as np
import pytest

import asgrad as ag
from asgrad.engine.replay import preparation as prepared
from asgrad.engine.replay import prepare
from asgrad.experiments.comparison.executor import ReplayChunk, ReplayPool
from asgrad.experiments.comparison.horizon import Horizon
from asgrad.experiments.comparison.lanes import Key


@pytest.mark.parametrize("threads", [1, 2, 4])
def test_trace_is_planned_once_per_submission(threads, monkeypatch):
    """Two traces, each submitted twice."""
    planned, plan = [], prepared.plan_replay
    monkeypatch.setattr(
        prepared, "plan_replay", lambda *given: planned.append(given[0]) or plan(*given)
    )
    problem = ag.problems.Tridiagonal(4, n_workers=2)
    traces = {
        Key("", "pure", seed): ag.simulate("pure", "linear", n_workers=2, steps=20)
        for seed in (0, 1)
    }
    pool, recipe = ReplayPool({"": problem}, threads, cached={}), ag.stepsizes.Constant()
    grid = np.array([0.05, 0.1, 0.2, 0.3])

    def search():
        for stepsizes in (grid, np.array([0.3, 0.4, 0.5])):
            yield [
                ReplayChunk(key, traces[key], recipe, 0, stepsizes, Horizon(20, None, 4))
                for key in traces
            ]

    with pool.running(threads):
        pool.start(search())
        pool.wait()
    assert len(planned) == 4
    assert pool.results.keys() == traces.keys()
    for key, result in pool.results.items():
        alone = ag.replay(traces[key], problem, [*grid, 0.4, 0.5], seeds=key.seed, evaluations=4)
        np.testing.assert_array_equal(result.models, alone.models)
        np.testing.assert_array_equal(result.times, alone.times)
        np.testing.assert_array_equal(result.gradients, alone.gradients)


def test_prepared_replay_of_another_trace_is_rejected(error_line):
    """Traces are compared by identity, so an equal one is rejected too."""
    problem = ag.problems.Tridiagonal(4, n_workers=2)
    traces = [ag.simulate("pure", "linear", n_workers=2, steps=5) for _ in range(2)]
    ready = prepare(traces[0], problem, evaluations=[0, 2, 5], dtype="float32")
    again = ag.replay(traces[0], problem, 0.1, prepared=ready)
    assert again.steps.tolist() == [0, 2, 5]
    assert again.models.dtype == np.float32
    text = error_line(lambda: ag.replay(traces[1], problem, 0.1, prepared=ready))
    assert text.startswith("replay: prepared was built for another trace or problem;")
