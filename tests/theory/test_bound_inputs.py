"""Tests of the theory inputs of a run, and of the time lower bound derived from them."""

from __future__ import annotations

import numpy as np
import pytest

import asgrad as ag
from asgrad._base.files import read_json
from asgrad._runs.folder import write_metadata
from asgrad.theory import bound_inputs as theory_inputs
from asgrad.theory.bound_inputs import ProblemDifficulty, TheoryInputs

pytestmark = pytest.mark.slow

ROUNDS, NORMS = np.array([0.0, 10.0, 30.0]), np.array([1.0, 0.1, 0.01])


def difficulty(variance: float = 0.0, heterogeneity: float = 0.0) -> ProblemDifficulty:
    """A problem on which synchronous SGD needs 10 steps to reach 0.1."""
    return ProblemDifficulty(
        ag.theory.Constants(variance=variance, heterogeneity=heterogeneity), ROUNDS, NORMS
    )


def test_lower_bound_matches_formula():
    """Workers of 1 and 2 seconds, ε = 0.01, K = 10 = A + B/2, B = A σ²/ε; H_1 = 1, H_2 = 4/3.

    σ² = 0.04: A = 10/3 and B = 40/3, which is min(1 (A + B), 4/3 (A + B/2)) = 40/3 seconds.
    """
    speeds = np.array([1.0, 2.0])
    assert difficulty().lower_bound(speeds, 0.1) == pytest.approx(10)  # the fastest alone
    assert difficulty(heterogeneity=1.0).lower_bound(speeds, 0.1) == pytest.approx(20)  # all
    assert difficulty(variance=0.04).lower_bound(speeds, 0.1) == pytest.approx(40 / 3)
    assert np.isnan(difficulty().lower_bound(speeds, 0.001))  # never reached


def test_lower_bound_with_departures():
    """On non-IID data, workers of 1 and 2 s need 20 s for 10 rounds.

    If the second leaves at 8 s, 4 rounds are done and the first needs 6 s for the rest. On IID data
    without noise the fastest does all the work; if it leaves at 4 s, 6 rounds of 2 s remain.
    """
    speeds = np.array([1.0, 2.0])
    non_iid = difficulty(heterogeneity=1.0)
    assert non_iid.lower_bound(speeds, 0.1, np.array([np.inf, 8.0])) == pytest.approx(14)
    assert difficulty().lower_bound(speeds, 0.1, np.array([4.0, np.inf])) == pytest.approx(16)
    assert (
        difficulty().lower_bound(speeds, 0.1, np.array([4.0, 8.0])) == np.inf
    )  # no worker remains
    assert difficulty().lower_bound(speeds, 0.1, np.array([10.0, 8.0])) == pytest.approx(10)


def test_comparison_records_permanent_departures():
    """Worker 0 leaves at 3 s; worker 1 returns."""
    times = "fixed+away:workers=0/1,begins=3/2,ends=inf/4.5"
    problem = ag.problems.Tridiagonal(5, n_workers=2)
    result = ag.compare(problem, times, methods=["pure"], until_time=20.0)
    (known,) = result.theory_inputs.values()
    assert known.leaves.tolist() == [3.0, np.inf]


def test_sync_convergence_matches_gradient_descent():
    """For noiseless f = x²/2, γ = 1 reaches the optimum in one step."""
    problem = ag.problems.LeastSquares([[1.0], [1.0]], [0.0, 0.0], n_workers=2, x0="ones")
    result = ProblemDifficulty.of(problem, 4)
    assert result.constants.smoothness == 1
    assert (result.rounds.tolist(), result.norms.tolist()) == ([0, 1], [1, 0])


def test_slow_estimates_are_skipped_and_inputs_round_trip(monkeypatch, tmp_path):
    problem = ag.problems.Tridiagonal(5, n_workers=2)
    known = TheoryInputs(
        ProblemDifficulty.of(problem, 3), np.array([1.0, np.inf]), np.array([np.inf, 7.0])
    )
    monkeypatch.setattr(theory_inputs, "_TIME_BUDGET", 0.0)
    unknown = TheoryInputs(ProblemDifficulty.of(problem, 3), np.ones(2), np.full(2, np.inf))
    assert np.isnan(unknown.difficulty.constants.smoothness)
    assert not unknown.difficulty.norms.size
    for inputs in (known, unknown):
        write_metadata(tmp_path, inputs.to_dict())
        again = TheoryInputs.from_dict(read_json(tmp_path / "run.json"))
        np.testing.assert_array_equal(again.difficulty.norms, inputs.difficulty.norms)
        assert repr(again.difficulty.constants) == repr(inputs.difficulty.constants)
        np.testing.assert_array_equal(again.paces, inputs.paces)
        np.testing.assert_array_equal(again.leaves, inputs.leaves)
