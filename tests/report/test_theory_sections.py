"""What the page says of theory, by hand on f = x²/2, and where it says that it does not know."""

from __future__ import annotations

import numpy as np
import pytest

import asgrad as ag
from asgrad._runs.config import TrainConfig
from asgrad._runs.train_run import StoredTraining, run_training, save_training
from asgrad.report.page.context import ReportContext
from asgrad.report.page.sections.certificates import guarantees
from asgrad.report.page.sections.lower_bounds import lower_bound

STEPS = 3


@pytest.fixture(scope="module")
def run():
    """One worker of 2 seconds on f = x²/2 from 1, at γ = 1/2: ‖∇f(x_t)‖² = 4⁻ᵗ; and at γ = 9."""
    problem = ag.problems.LeastSquares([[1.0]], [0.0], n_workers=1, x0="ones")
    methods = ["sync", "sync+adam", "mindflayer"]
    return ag.compare(problem, "fixed:scale=2", methods, stepsizes=[0.5, 9.0], seeds=1, steps=STEPS)


def test_a_promise_by_hand(run):
    """L γ = 1/2 ≤ 1, 2 F0/(γ T) = 2/3; (1 + 1/4 + 1/16)/3 is measured, as in a certificate.

    MindFlayer with one worker and no limit is the same; its theorem asks how much gradients weigh.
    """
    section = guarantees(ReportContext.of(run, None))
    (chart,) = section.charts
    assert chart.views[""].table.header[1:] == ["measured", "promised", "speed"]
    numbers = ["0.438", "0.667", "0.667"]
    assert chart.views[""].table.rows == [["sync", *numbers], ["mindflayer", *numbers]]
    assert "holds</td><td>0.5 ≤ 1</td><td>L γ ≤ 1</td><td>1.52 times" in section.html
    assert "sync+adam" in " ".join(section.text)
    assert "L (smoothness)</th><td>1</td><td></td><td" in section.html  # among the constants


def test_the_start_counts_no_more_than_it_lasted():
    """At γ = 1 all is done after one of 100 steps, of which 10 and the last are looked at."""
    problem = ag.problems.LeastSquares([[1.0]], [0.0], n_workers=1, x0="ones")
    found = ag.compare(
        problem, "fixed", ["sync"], stepsizes=[1.0], seeds=1, steps=100, evaluations=10
    )
    (chart,) = guarantees(ReportContext.of(found, None)).charts
    assert chart.views[""].table.rows == [["sync", "0.01", "0.01", "0.01"]]


def test_ace_keeps_its_promise_where_workers_are_unequal():
    """The fast one's first gradients are in vain, since no step is taken before the slow one's."""
    problem = ag.problems.LeastSquares(np.ones((2, 1)), np.zeros(2), n_workers=2, x0="ones")
    found = ag.compare(problem, "fixed:scale=1/5", "ace", stepsizes=[0.1], seeds=1, steps=9)
    assert found.cells[0].wasted > 0
    section = guarantees(ReportContext.of(found, None))
    assert [row[0] for row in section.charts[0].views[""].table.rows] == ["ace"]


def test_a_condition_that_fails_is_said():
    """At γ = 9 alone nothing is promised; the run goes up, but has not diverged."""
    problem = ag.problems.LeastSquares([[1.0]], [0.0], n_workers=1, x0="ones")
    found = ag.compare(problem, "fixed", ["sync"], stepsizes=[9.0], seeds=1, steps=STEPS)
    section = guarantees(ReportContext.of(found, None))
    assert "FAILS</td><td>9 ≤ 1</td><td>L γ ≤ 1</td><td>nothing is promised" in section.html
    bars = section.charts[0].views[""].figure["data"]
    assert [bar["marker"]["pattern"]["shape"] for bar in bars] == [["/"], ""]


def test_what_theory_says_is_seen_beside_a_run_that_went_up():
    """At γ = 99 ‖∇f‖² grows 9604-fold a step, and the bars of the bound, 2 F0/(γ T), have room."""
    problem = ag.problems.LeastSquares([[1.0]], [0.0], n_workers=1, x0="ones")
    found = ag.compare(problem, "fixed", ["sync"], stepsizes=[99.0], seeds=1, steps=STEPS)
    figure = guarantees(ReportContext.of(found, None)).charts[0].views[""].figure
    speed, measured = (bar["x"][0] for bar in figure["data"])
    assert speed < measured / 1e3
    assert figure["layout"]["xaxis"]["range"][0] < np.log10(speed)


def test_the_distance_to_the_least_time():
    """The bound is γ = 1, which is there after one step of 2 s; γ = 1/2 needs 6 s to 1/8."""
    problem = ag.problems.LeastSquares([[1.0]], [0.0], n_workers=1, x0="ones")
    run = ag.compare(problem, "fixed:scale=2", "sync", stepsizes=[0.5], seeds=1, steps=STEPS)
    (chart,) = lower_bound(ReportContext.of(run, None)).charts
    bound, sync = chart.views[""].table.rows
    assert chart.views[""].table.header[-1] == "0.125"
    assert bound[-1] == "2 s"
    assert sync[-1] == "6 s, 3×"


def test_the_limit_never_goes_back_in_time():
    """Who got farther was at every higher ‖∇f‖ before; on noisy, different data too."""
    problem = ag.problems.Quadratic(
        np.linspace(0.1, 1, 5), n_workers=4, noise=0.3, heterogeneity=1.0
    )
    run = ag.compare(problem, "linear", "sync", stepsizes=[0.5], seeds=1, until_time=200)
    (chart,) = lower_bound(ReportContext.of(run, None)).charts
    bound = chart.views[""].figure["data"][-1]
    assert bound["name"] == "limit, estimated"
    assert np.all(np.diff(bound["x"]) >= 0)
    assert np.all(np.diff(bound["y"]) < 0)
    # What is the least so far does not fall before something is lower.
    assert {line["line"]["shape"] for line in chart.views[""].figure["data"]} == {"hv"}


def test_a_training_that_diverged_has_a_page_all_the_same(tmp_path):
    """‖∇f‖² is infinite at the only stepsize that it had."""
    problem = ag.problems.LeastSquares([[1.0]], [0.0], n_workers=1, x0="ones")
    config = TrainConfig(stepsize=1e200, steps=9, workers=1, out=f"{tmp_path}/run")
    stored = save_training(run_training(config, problem), config, problem)
    found = StoredTraining.load(stored)
    assert "diverged" in guarantees(ReportContext.of(found, None)).text[0]


def test_nothing_is_promised_where_threads_read_what_others_write(tmp_path):
    """As in a certificate: what they read was no model of any step."""
    problem = ag.problems.LeastSquares(np.ones((2, 1)), np.zeros(2), n_workers=2, x0="ones")
    config = TrainConfig(stepsize=0.01, steps=9, workers=2, on="memory", scheme="hogwild",
                         out=f"{tmp_path}/run")  # fmt: skip
    found = StoredTraining.load(save_training(run_training(config, problem), config, problem))
    section = guarantees(ReportContext.of(found, None))
    assert not section.charts
    assert "threads read what others were writing" in section.text[0]


def test_without_constants_it_says_how_to_get_them(tmp_path):
    """Of a problem of one's own; a trace has neither section."""

    class Own(ag.problems.Problem):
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

    found = ag.compare(Own(), "fixed", ["sync"], stepsizes=[0.5], seeds=1, steps=STEPS)
    subject = ReportContext.of(found, None)
    assert "certify" in guarantees(subject).text[0]
    assert lower_bound(subject) is None
    trace = ReportContext.of(found.traces["sync", 0], None)
    assert guarantees(trace) is lower_bound(trace) is None
