"""Times within the first evaluations are measured, whatever the budget."""

from __future__ import annotations

import math

import numpy as np
import pytest

import asgrad as ag

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("no_figures")]


def descend(stepsize, **options):
    """Run gradient descent from ‖∇f‖ = 1 to 0.1, with one step every three seconds."""
    problem = ag.problems.LeastSquares([[1.0]], [1.0], n_workers=1)
    options = {"stepsizes": [stepsize], "target": 0.1, "seeds": 1, "force": True} | options
    return ag.compare(problem, "fixed:3", ["sync"], **options)


@pytest.mark.parametrize("seed", range(8))
@pytest.mark.parametrize("limit", ["until_time", "steps", "jobs"])
def test_early_time_is_that_of_gradient_descent(seed, limit):
    rng = np.random.default_rng(seed)
    stepsize = 10 ** rng.uniform(-1.7, 0)
    n_steps = math.ceil(math.log(0.1) / math.log(1 - stepsize))
    comparison = descend(stepsize, **{limit: n_steps * int(rng.integers(50, 400))})
    for kind in ("time_to_target", "sustained_time_to_target"):
        (outcome,) = comparison.outcomes(kind)
        assert outcome.median_time == pytest.approx(3 * n_steps, rel=0.01, abs=3 * (n_steps > 6))


@pytest.mark.parametrize("budget", [7, 100, 10_000])
def test_no_time_precedes_the_first_step(budget):
    assert descend(1.0, until_time=budget).outcomes()[0].times == [3.0]


def test_tuning_resolves_early_times():
    """All three stepsizes have converged at the first regular evaluation."""
    (line,) = descend(None, stepsizes=[0.5, 0.95, 1.5], until_time=100_000).lines
    assert (line.stepsize, line.times_to_target[0][0]) == (0.95, 3.0)


def test_early_times_are_stored(tmp_path):
    descend(0.5, until_time=10_000, out=tmp_path / "run")
    assert ag.Comparison.load(tmp_path / "run").outcomes("time_to_target")[0].times == [12.0]


def test_single_evaluation_can_reach_the_target():
    assert descend(0.5, until_time=100, evaluations=1).outcomes()[0].times == [12.0]


@pytest.mark.parametrize("budget", [10, 60, 1000])
def test_spike_of_one_model_is_smoothed_at_any_budget(budget):
    """The model counts the steps. The target holds from step 3 on, except at step 7."""
    problem = ag.Problem(
        gradient=lambda x: -np.ones(1),
        loss=lambda x: float(x[0] in (0, 1, 2, 7)),
        dim=1,
        n_workers=1,
    )
    options = {"metric": "loss", "target": 0.5, "stepsizes": [1], "seeds": 1, "force": True}
    (outcome,) = ag.compare(problem, "fixed", ["sync"], until_time=budget, **options).outcomes()
    assert outcome.median_time == pytest.approx(3, abs=0.1)


@pytest.mark.parametrize("budget", [120, 300])
@pytest.mark.parametrize(("end", "time"), [(68, 10), (100, 100)])
def test_only_a_long_excursion_counts_at_any_budget(budget, end, time):
    """The target holds from step 10 on, except from step 60 to `end`."""
    problem = ag.Problem(
        gradient=lambda x: -np.ones(1),
        loss=lambda x: float(x[0] < 10 or 60 <= x[0] < end),
        dim=1,
        n_workers=1,
    )
    options = {"metric": "loss", "target": 0.5, "stepsizes": [1], "seeds": 1, "force": True}
    (outcome,) = ag.compare(problem, "fixed", ["sync"], until_time=budget, **options).outcomes()
    assert outcome.median_time == pytest.approx(time, rel=0.1)
