"""Error feedback by stepsize in shared memory."""

import math
import re

import pytest

from asgrad import papers
from asgrad.experiments.papers.harness.multi_run import MeasuredRuns

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("feedback", "expected"),
    [
        ([3, 1, 4, math.nan], [("holds", "2"), ("does not hold", "0.5")]),
        ([1, 3, 1.6, 9], [("inconclusive", "2"), ("holds", "1.25")]),  # the best is at the edge
    ],
)
def test_feedback_is_judged_at_both_stepsizes(feedback, expected):
    experiment = papers.ElasticSoftmax(stepsizes=(2, 4, 6, 8), momentum=0.5)
    found = MeasuredRuns()
    for case in experiment.cases(found):
        grid = (1, 2, 3, 4) if "momentum" in case.recipe else (2, 4, 6, 8)
        losses = feedback if "feedback" in case.recipe else [5, 3, 2, 6]
        found.measured[case] = {"loss": [losses[grid.index(case.stepsize)]]}
    assert len(found.measured) == experiment.n_cases
    assert [(v.status, v.measurements[0].ours) for v in experiment.judge(found)] == 2 * expected


def test_reported_seeds_run_only_at_the_stepsizes_of_the_tuning_seeds():
    experiment = papers.ElasticDelaysCNN(stepsizes=(2, 4, 6, 8), momentum=0.5)
    found = MeasuredRuns()
    for case in experiment.cases(found):
        grid = (1, 2, 3, 4) if "momentum" in case.recipe else (2, 4, 6, 8)
        feedback = [9, 4, 1, 9] if case.seed in experiment.seed_range(12) else [9, 1, 4, 9]
        losses = feedback if "feedback" in case.recipe else [5, 3, 2, 6]
        found.measured[case] = {"loss": [losses[grid.index(case.stepsize)]]}
    assert len(found.measured) == experiment.n_cases == 2 * (2 * 2 * 4 + 3 * 12)
    assert [v.measurements[0].ours for v in experiment.judge(found)] == 2 * ["0.5", "2"]


@pytest.fixture
def near_tie(monkeypatch):
    """Return a spec whose third stepsize wins narrowly, just below one that fails."""

    def measure(self, case, data):
        stepsize = case.stepsize * (2 if "momentum" in case.recipe else 1)
        loss = {1: 1.2, 2: 1.04, 4: 1.0, 8: 2.0}[stepsize]
        yield {"time": 1.0, "delay": 7.0, "median_delay": 7.0, "loss": loss}

    monkeypatch.setattr(papers.ElasticDelaysCNN, "measure", measure)
    return "elastic-cnn-delays:stepsizes=1/2/4/8,momentum=0.5,seeds=1,tuning_seeds=1"


def reported_stepsizes(run):
    return {case.stepsize for case in run.found.measured if case.seed == 100}


@pytest.mark.slow
def test_cautious_rule_is_the_default_and_stored_runs_keep_theirs(near_tie, tmp_path, error_line):
    cautious = f"{near_tie},tuning_rule=cautious"
    assert reported_stepsizes(papers.reproduce(near_tie, out=tmp_path / "new")) == {2, 1}
    best = papers.reproduce(f"{near_tie},tuning_rule=best", out=tmp_path / "old")
    path = best.folder / "settings.toml"
    path.write_text(re.sub('tuning_rule = "best"\n|,tuning_rule=best', "", path.read_text()))
    assert "tuning_rule" not in path.read_text()
    assert "tuning_rule=best" in error_line(lambda: papers.reproduce(cautious, out=path.parent))
    assert reported_stepsizes(papers.reproduce(near_tie, out=path.parent)) == {4, 2}


@pytest.mark.slow
def test_simulated_threads_have_the_delays_of_as_many_cores(tmp_path):
    spec = "elastic-delays:steps=300,threads=32,stepsizes=0.01/0.1,seeds=1,rows=100"
    run = papers.reproduce(spec, out=tmp_path / "run")
    assert all(26 <= metrics["median_delay"][0] <= 33 for metrics in run.found.of())
    assert len({metrics["loss"][0] for metrics in run.found.of()}) == 2 * 3 * 2


def test_invalid_settings(error_line):
    assert "momentum must be below 1" in error_line(lambda: papers.ElasticSoftmax(momentum=1))
    assert "share" in error_line(lambda: papers.ElasticSoftmax(share=2))


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", ["elastic-softmax", pytest.param("elastic-cnn-momentum", marks=pytest.mark.soak)]
)
def test_small_run_on_threads(name, tmp_path):
    spec = f"{name}:steps=40,threads=2,stepsizes=0.1,seeds=1,rows=100"
    run = papers.reproduce(spec, data="digits", out=tmp_path / "run")
    assert all(math.isfinite(metrics["loss"][0]) for metrics in run.found.of())
    assert {verdict.status for verdict in run.verdicts} == {"inconclusive"}
    assert bool(run.substitute) == ("cnn" in name)
    assert run.figure.is_file()
