"""Tests for the report's theory sections, with values derived by hand for f = x²/2."""

from __future__ import annotations

import numpy as np
import pytest

import asgrad as ag
from asgrad._display.page.sections.certificates import guarantees_section
from asgrad._display.page.sections.lower_bounds import lower_bound_section
from asgrad._runs.config import TrainConfig
from asgrad.report.page import make_context
from asgrad.training.from_config import run_training
from asgrad.training.stored_run import StoredTraining, save_training

STEPS = 3


@pytest.fixture(scope="module")
def run():
    """Return runs of one worker (2 s per job) from x = 1. At γ = 1/2, ‖∇f(x_t)‖² = 4⁻ᵗ."""
    problem = ag.problems.LeastSquares([[1.0]], [0.0], n_workers=1, x0="ones")
    methods = ["sync", "sync+adam", "mindflayer"]
    return ag.compare(problem, "fixed:scale=2", methods, stepsizes=[0.5, 9.0], seeds=1, steps=STEPS)


def test_bound_matches_hand_computation(run):
    """L γ = 1/2 ≤ 1, the bound is 2 F0/(γ T) = 2/3, and (1 + 1/4 + 1/16)/3 is measured.

    MindFlayer with one worker and no time limit is the same method, but its theorem needs the
    trace.
    """
    section = guarantees_section(make_context(run, None))
    (chart,) = section.charts
    assert chart.views[""].table.header[1:] == ["measured", "bound", "speed"]
    numbers = ["0.438", "0.667", "0.667"]
    assert chart.views[""].table.rows == [["sync", *numbers], ["mindflayer", *numbers]]
    assert "holds</td><td>0.5 ≤ 1</td><td>L γ ≤ 1</td><td>1.52 times" in section.html
    assert "sync+adam" in " ".join(section.text)
    assert "L (smoothness)</th><td>1</td><td></td><td" in section.html  # in the table of constants


def test_bound_names_its_condition_and_says_when_it_is_exceeded(run):
    text = " ".join(guarantees_section(make_context(run, None)).text)
    assert "if the estimated or given constants hold" in text
    assert "exceeds the bound" not in text
    problem = ag.problems.LeastSquares([[1.0]], [0.0], n_workers=1, x0="ones")
    problem.smoothness = 0.5  # the true value is 1
    result = ag.compare(problem, "fixed", ["sync"], stepsizes=[1.99], seeds=1, steps=STEPS)
    section = guarantees_section(make_context(result, None))
    assert "exceeds the bound for sync" in " ".join(section.text)
    assert "times, exceeded" in section.html


def test_initial_value_is_not_overweighted():
    """At γ = 1 the first of 100 steps converges, and every tenth step is evaluated."""
    problem = ag.problems.LeastSquares([[1.0]], [0.0], n_workers=1, x0="ones")
    result = ag.compare(
        problem, "fixed", ["sync"], stepsizes=[1.0], seeds=1, steps=100, evaluations=10
    )
    (chart,) = guarantees_section(make_context(result, None)).charts
    assert chart.views[""].table.rows == [["sync", "0.01", "0.01", "0.01"]]


def test_ace_has_bound_despite_wasted_gradients():
    """Fast gradients are wasted while the server waits for the slow one."""
    problem = ag.problems.LeastSquares(np.ones((2, 1)), np.zeros(2), n_workers=2, x0="ones")
    result = ag.compare(problem, "fixed:scale=1/5", "ace", stepsizes=[0.1], seeds=1, steps=9)
    assert result.cells[0].wasted > 0
    section = guarantees_section(make_context(result, None))
    assert [row[0] for row in section.charts[0].views[""].table.rows] == ["ace"]


def test_failed_condition_is_reported():
    """At γ = 9 the gradient norm grows, but stays below the divergence threshold."""
    problem = ag.problems.LeastSquares([[1.0]], [0.0], n_workers=1, x0="ones")
    result = ag.compare(problem, "fixed", ["sync"], stepsizes=[9.0], seeds=1, steps=STEPS)
    section = guarantees_section(make_context(result, None))
    assert "FAILS</td><td>9 ≤ 1</td><td>L γ ≤ 1</td><td>no guarantee" in section.html
    bars = section.charts[0].views[""].figure["data"]
    assert [bar["marker"]["pattern"]["shape"] for bar in bars] == [["/"], ""]


def test_bound_stays_visible_next_to_large_measurement():
    """At γ = 99, ‖∇f‖² grows 9604-fold per step."""
    problem = ag.problems.LeastSquares([[1.0]], [0.0], n_workers=1, x0="ones")
    result = ag.compare(problem, "fixed", ["sync"], stepsizes=[99.0], seeds=1, steps=STEPS)
    figure = guarantees_section(make_context(result, None)).charts[0].views[""].figure
    speed, measured = (bar["x"][0] for bar in figure["data"])
    assert speed < measured / 1e3
    assert figure["layout"]["xaxis"]["range"][0] < np.log10(speed)


def test_ratio_to_time_bound():
    """The bound is one step of 2 s at γ = 1. At γ = 1/2, reaching 1/8 takes 6 s."""
    problem = ag.problems.LeastSquares([[1.0]], [0.0], n_workers=1, x0="ones")
    run = ag.compare(problem, "fixed:scale=2", "sync", stepsizes=[0.5], seeds=1, steps=STEPS)
    (chart,) = lower_bound_section(make_context(run, None)).charts
    bound, sync = chart.views[""].table.rows
    assert chart.views[""].table.header[-1] == "0.125"
    assert bound[-1] == "2 s"
    assert sync[-1] == "6 s, 3×"


def test_time_bound_is_monotonic():
    problem = ag.problems.Quadratic(
        np.linspace(0.1, 1, 5), n_workers=4, noise=0.3, heterogeneity=1.0
    )
    run = ag.compare(problem, "linear", "sync", stepsizes=[0.5], seeds=1, until_time=200)
    (chart,) = lower_bound_section(make_context(run, None)).charts
    bound = chart.views[""].figure["data"][-1]
    assert bound["name"] == "worst-case bound (without constants)"
    assert np.all(np.diff(bound["x"]) >= 0)
    assert np.all(np.diff(bound["y"]) < 0)
    # The best value so far is a step function.
    assert {line["line"]["shape"] for line in chart.views[""].figure["data"]} == {"hv"}


def test_diverged_training_has_no_bound(tmp_path):
    problem = ag.problems.LeastSquares([[1.0]], [0.0], n_workers=1, x0="ones")
    config = TrainConfig(stepsize=1e200, steps=9, workers=1, out=f"{tmp_path}/run")
    stored = save_training(run_training(config, problem), config, problem)
    result = StoredTraining.load(stored)
    assert "diverged" in guarantees_section(make_context(result, None)).text[0]


def test_hogwild_has_no_bound(tmp_path):
    """An inconsistent read is not the model of any step."""
    problem = ag.problems.LeastSquares(np.ones((2, 1)), np.zeros(2), n_workers=2, x0="ones")
    config = TrainConfig(stepsize=0.01, steps=9, workers=2, on="memory", scheme="hogwild",
                         out=f"{tmp_path}/run")  # fmt: skip
    result = StoredTraining.load(save_training(run_training(config, problem), config, problem))
    section = guarantees_section(make_context(result, None))
    assert not section.charts
    assert "theorems assume consistent reads" in section.text[0]


def test_unknown_constants_suggest_certify(tmp_path):

    class CustomProblem(ag.problems.Problem):
        n_workers, dim = 1, 1

        def gradient(self, x, worker, draw=0, rng=None):
            return x

        def loss(self, x):
            return float(x @ x) / 2

        def full_gradient(self, x):
            return x

        @property
        def x0(self):
            return np.ones(1)

    result = ag.compare(CustomProblem(), "fixed", ["sync"], stepsizes=[0.5], seeds=1, steps=STEPS)
    context = make_context(result, None)
    assert "certify" in guarantees_section(context).text[0]
    assert lower_bound_section(context) is None
    trace = make_context(result.traces["sync", 0], None)
    assert guarantees_section(trace) is lower_bound_section(trace) is None


@pytest.mark.slow
def test_adaptive_rule_has_no_bound_under_a_method_that_may_reweight():
    problem = ag.problems.LeastSquares([[1.0]], [0.0], n_workers=1, x0="ones")
    methods = ["pure+koloskova", "rescaled+koloskova", "mindflayer+koloskova"]
    result = ag.compare(problem, "fixed", methods, stepsizes=[0.1], seeds=1, steps=STEPS)
    (chart,) = guarantees_section(make_context(result, None)).charts
    assert [row[0] for row in chart.views[""].table.rows] == ["pure+koloskova"]
