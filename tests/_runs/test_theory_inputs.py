"""What theory must know of a run, and the least time that follows."""

from __future__ import annotations

import numpy as np
import pytest

import asgrad as ag
from asgrad._runs import theory_inputs as grounds
from asgrad._runs.folder import write_metadata
from asgrad._runs.theory_inputs import ProblemDifficulty, TheoryInputs
from asgrad._utils.files import read_json

ROUNDS, NORMS = np.array([0.0, 10.0, 30.0]), np.array([1.0, 0.1, 0.01])


def demands(variance: float = 0.0, heterogeneity: float = 0.0) -> ProblemDifficulty:
    """Synchronous SGD needs 10 steps to a tenth."""
    return ProblemDifficulty(
        ag.theory.Constants(variance=variance, heterogeneity=heterogeneity), ROUNDS, NORMS
    )


def test_the_least_time_by_hand():
    """Workers of 1 and 2 seconds, ε = 0.01, K = 10 = A + B/2, B = A σ²/ε; H_1 = 1, H_2 = 4/3.

    σ² = 0.04: A = 10/3 and B = 40/3, which is min(1 (A + B), 4/3 (A + B/2)) = 40/3 seconds.
    """
    speeds = np.array([1.0, 2.0])
    assert demands().lower_bound(speeds, 0.1) == pytest.approx(10)  # the fastest alone
    assert demands(heterogeneity=1.0).lower_bound(speeds, 0.1) == pytest.approx(20)  # all
    assert demands(variance=0.04).lower_bound(speeds, 0.1) == pytest.approx(40 / 3)
    assert np.isnan(demands().lower_bound(speeds, 0.001))  # nobody has been there


def test_who_goes_for_good_helps_until_then():
    """All data at 1 and 2 seconds a round: 20 seconds for 10 rounds; alone the first takes 10.

    The second goes after 8: 4 rounds are done, and 6 take the first another 6 seconds. Without
    noise, on the same data, the fastest does all: gone after 4, it leaves 6 rounds of 2 seconds.
    """
    speeds = np.array([1.0, 2.0])
    differ = demands(heterogeneity=1.0)
    assert differ.lower_bound(speeds, 0.1, np.array([np.inf, 8.0])) == pytest.approx(14)
    assert demands().lower_bound(speeds, 0.1, np.array([4.0, np.inf])) == pytest.approx(16)
    assert demands().lower_bound(speeds, 0.1, np.array([4.0, 8.0])) == np.inf  # nobody is left
    assert demands().lower_bound(speeds, 0.1, np.array([10.0, 8.0])) == pytest.approx(10)


def test_a_comparison_knows_who_goes():
    """Worker 0 of two goes after 3 seconds, worker 1 comes back."""
    times = "fixed+away:workers=0/1,begins=3/2,ends=inf/4.5"
    problem = ag.problems.Tridiagonal(5, n_workers=2)
    found = ag.compare(problem, times, methods=["pure"], until_time=20.0)
    (known,) = found.grounds.values()
    assert known.leaves.tolist() == [3.0, np.inf]


def test_rounds_are_those_of_gradient_descent():
    """f = x²/2 on two workers without noise, γ = 1/2: ‖∇f(x_s)‖ = 2⁻ˢ; γ = 1 is there at once."""
    problem = ag.problems.LeastSquares([[1.0], [1.0]], [0.0, 0.0], n_workers=2, x0="ones")
    found = ProblemDifficulty.of(problem, 4)
    assert found.constants.smoothness == 1
    assert (found.rounds.tolist(), found.norms.tolist()) == ([0, 1], [1, 0])


def test_what_is_not_known_or_takes_long_is_left_out(monkeypatch, tmp_path):
    """A problem of one's own; a large one. What is written reads back."""
    problem = ag.problems.Tridiagonal(5, n_workers=2)
    known = TheoryInputs(
        ProblemDifficulty.of(problem, 3), np.array([1.0, np.inf]), np.array([np.inf, 7.0])
    )
    monkeypatch.setattr(grounds, "_PATIENCE", 0.0)
    unknown = TheoryInputs(ProblemDifficulty.of(problem, 3), np.ones(2), np.full(2, np.inf))
    assert np.isnan(unknown.difficulty.constants.smoothness)
    assert not unknown.difficulty.norms.size
    for each in (known, unknown):
        write_metadata(tmp_path, each.to_dict())
        again = TheoryInputs.from_dict(read_json(tmp_path / "run.json"))
        np.testing.assert_array_equal(again.difficulty.norms, each.difficulty.norms)
        assert repr(again.difficulty.constants) == repr(each.difficulty.constants)
        np.testing.assert_array_equal(again.paces, each.paces)
        np.testing.assert_array_equal(again.leaves, each.leaves)
