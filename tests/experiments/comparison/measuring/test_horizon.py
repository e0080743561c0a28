"""Evaluations do not keep time with periodic workers, and stored runs keep their times."""

from __future__ import annotations

import re

import numpy as np
import pytest

import asgrad as ag
from asgrad.experiments.comparison.measuring.horizon import Horizon
from asgrad.experiments.comparison.planning.periodic_times import is_periodic
from asgrad.times import parse_times

OPTIONS = {"until_time": 60, "stepsizes": [0.1], "seeds": 1, "threads": 1}


def make_problem(workers=2):
    return ag.problems.Tridiagonal(4, n_workers=workers)


def is_even(comparison):
    return all(np.array_equal(run.times, np.arange(61)) for run in comparison.results.values())


def test_limit_in_gradients_gives_equal_work(tmp_path, error_line):
    """A job has one or five gradients, so that 40 gradients are 40 or 8 steps of `pure`."""
    methods = {"pure": 40, "pure+accumulation:n=5": 8}
    options = {"stepsizes": [0.1], "seeds": 1, "metric": "loss", "out": tmp_path}

    def compare(**more):
        return ag.compare(make_problem(), "linear", list(methods), **options, **more)

    compare(gradients=40)
    for run in (ag.Comparison.load(tmp_path), compare(gradients=40, resume=True)):
        assert {method: run.trace("", method, 0).n_steps for method in methods} == methods
        assert "40 gradients" in " ".join(str(run).split())
    assert "gradients" in error_line(lambda: compare(gradients=50, resume=True))
    assert "gradients must be" in error_line(lambda: compare(gradients=0, resume=True))


class OneRegular(ag.Times):
    def seconds(self, worker, draw, start, rng):
        return 4 + draw % 2 if worker == 3 else rng.exponential()


@pytest.mark.parametrize(
    ("times", "expected"),
    [
        ("linear", True),
        ("stragglers+mixture", True),
        ("log-normal:sigma=0.01", True),
        (OneRegular(), True),
        ("log-normal:sigma=0.2", False),
        ("exponential", False),
    ],
)
def test_periodic_times_are_detected(times, expected):
    assert is_periodic(parse_times("test", times), 8) == expected


@pytest.mark.parametrize("spacing", ["even", "quadratic"])
@pytest.mark.parametrize("limit", [{"until_time": 18_000}, {"steps": 21_600}, {"jobs": 21_600}])
def test_jitter_reaches_every_phase(limit, spacing):
    """The workers repeat every 5 s, which are six steps."""
    trace = ag.simulate("pure", "fixed:1/5", n_workers=2, **limit)
    fields = {"steps": None, "until_time": None, "evaluations": 60, "spacing": spacing} | limit
    assert not (Horizon(**fields).moments(trace)[0] % 6).any()
    steps, times = Horizon(**fields, jitter=True).moments(trace)
    assert np.bincount(steps % 6).max() <= 20
    assert (np.diff(times) > 0).all()
    assert steps[[0, -1]].tolist() == [0, 21_600]


@pytest.mark.slow
@pytest.mark.parametrize(("limit", "budget"), [("until_time", 600), ("steps", 720), ("jobs", 720)])
def test_target_that_holds_only_after_the_straggler_is_missed(limit, budget):
    """Each worker pulls the model to its own side, so the loss is lowest after the slow one."""
    options = {"n_workers": 2, "split": "label", "regularization": 0, "x0": np.zeros(1)}
    problem = ag.problems.LeastSquares(np.ones((2, 1)), np.array([9.0, 11.0]), **options)
    trace = ag.simulate("pure", "fixed:1/5", n_workers=2, steps=720)
    losses = ag.replay(trace, problem, 0.3, evaluations=range(721)).loss[-6:, 0]
    target = 1.001 * losses[-1]
    assert (losses <= target).sum() <= 2  # of the six steps of a period

    def measure(budget, **options):
        options |= {limit: budget, "stepsizes": [0.3], "seeds": 1, "metric": "loss"}
        comparison = ag.compare(problem, "fixed:1/5", ["pure"], target=target, **options)
        return comparison.rankings[0].outcomes["pure"].median_time

    assert measure(budget, evaluation_jitter=False) < 60
    assert measure(budget) > 500
    assert measure(round(0.98 * budget)) > 500


@pytest.mark.slow
@pytest.mark.parametrize(
    ("times", "options", "expected"),
    [
        ("linear", {}, False),
        ("linear", {"evaluation_jitter": False}, True),
        ("linear", {"protocol": "grid"}, True),
        ("exponential", {}, True),
        ("exponential", {"evaluation_jitter": True}, False),
    ],
)
def test_only_periodic_times_are_shifted_by_default(times, options, expected):
    assert is_even(ag.compare(make_problem(), times, ["pure"], **OPTIONS, **options)) == expected


@pytest.mark.slow
def test_resumed_comparison_keeps_its_times(tmp_path):
    options = OPTIONS | {"out": tmp_path / "run"}
    ag.compare(make_problem(), "linear", ["pure"], evaluation_jitter=False, **options)
    options["resume"] = True
    with pytest.raises(ag.AsgradError, match="evaluation_jitter = False, this one has True"):
        ag.compare(make_problem(), "linear", ["sync"], evaluation_jitter=True, **options)
    assert is_even(ag.compare(make_problem(), "linear", ["sync"], **options))


@pytest.mark.slow
@pytest.mark.parametrize("jitter", [False, None])
def test_added_point_is_evaluated_like_the_sweep(tmp_path, jitter):
    arguments = make_problem, "linear", ["pure"]
    options = OPTIONS | {"out": tmp_path / "run"}
    ag.sweep(*arguments, vary={"workers": [2]}, evaluation_jitter=jitter, **options)
    sweep = ag.sweep(*arguments, vary={"workers": [3]}, resume=True, **options)
    assert [is_even(point.comparison) for point in sweep.points] == [jitter is False] * 2


@pytest.mark.parametrize("unit", ["gradients", "jobs"])
def test_table_of_a_budget_of_work_has_the_time_and_the_applied_work(unit):
    problem = ag.problems.Tridiagonal(4, n_workers=2)
    options = {"stepsizes": [0.1], "seeds": 1, "metric": "loss", unit: 7}
    run = ag.compare(problem, "fixed:1,2", ["sync"], **options)
    for table in (str(run), run.to_markdown()):
        # Three rounds of 2 s use six gradients. The seventh arrives a second later.
        assert re.search(r"\b7(\.0*)? s[ |]+6\b", table), table
