"""The metric, the target and the baseline of a comparison."""

from __future__ import annotations

import numpy as np
import pytest

import asgrad as ag

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("no_figures")]
OPTIONS = {"stepsizes": [0.5], "until_time": 60, "seeds": 2, "force": True}
FEDAVG = "fedavg:local_steps=2,local_stepsize=0.5"


def compare(methods, **options):
    problem = ag.problems.Logistic("breast-cancer", n_workers=2, batch=8)
    return ag.compare(problem, "linear", methods, **OPTIONS | options)


def test_resuming_keeps_the_metric_the_target_and_the_baseline(tmp_path):
    compare(["sync", "pure"], metric="loss", target=0.2, baseline="asgd", out=tmp_path / "run")
    resumed = compare(["ace"], out=tmp_path / "run", resume=True)
    assert (resumed.metric, resumed.scenarios[0].targets) == ("loss", [0.2])
    assert resumed.rankings[0].baseline == "pure"


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ({"target": 0.3}, ("loss", True, [0.3])),
        ({"metric": "loss"}, ("loss", True, [0.2])),
        ({"metric": "accuracy"}, ("accuracy", False, None)),
    ],
)
def test_resuming_keeps_an_omitted_metric_or_its_target(given, expected, tmp_path):
    compare(["sync"], metric="loss", target=0.2, out=tmp_path / "run")
    resumed = compare(["sync"], out=tmp_path / "run", resume=True, **given)
    targets = resumed.scenarios[0].targets if resumed.rule.by_time else None
    assert (resumed.metric, resumed.rule.by_time, targets) == expected


def test_default_baseline_is_the_synchronous_method(error_line):
    rates = {"pure": 0.5, FEDAVG: 0.5}
    (ranking,) = compare(list(rates), stepsizes=rates, metric="loss", target=0.2).rankings
    ratios = np.divide(ranking.outcomes[FEDAVG].times, ranking.outcomes["pure"].times)
    assert ranking.speedup("pure").value == np.median(ratios)
    assert "baseline 'ace'" in error_line(lambda: compare(["pure"], baseline="ace"))


def test_accuracy_target_in_percent_is_rejected(error_line):
    text = error_line(lambda: compare(["sync"], metric="accuracy", target=90))
    assert text.endswith("for 90%, pass 0.9.")


def test_budget_in_jobs_gives_all_methods_as_many():
    comparison = compare(["sync", "pure"], jobs=20, until_time=None)
    assert {line.method: line.n_steps for line in comparison.lines} == {"sync": 10, "pure": 20}


@pytest.mark.parametrize(("split", "is_noted"), [("dirichlet", True), ("shared", False)])
def test_optimum_that_moves_with_the_seed_is_noted(split, is_noted):
    rng = np.random.default_rng(0)
    features = np.c_[rng.normal(size=(200, 2)), np.ones(200)]
    labels = (features.sum(axis=1) + rng.logistic(size=200) > 0).astype(int)
    problem = ag.problems.Logistic(features, labels, n_workers=6, split=split, batch=None)
    options = OPTIONS | {"metric": "loss", "target": "auto", "seeds": 12}
    (ranking,) = ag.compare(problem, "fixed", ["sync"], **options).rankings
    assert any("varies between the seeds" in note for note in ranking.notes()) == is_noted


@pytest.mark.slow
def test_stepsizes_by_method_do_not_discard_a_resumed_default_grid(tmp_path, error_line):
    def run(method, **options):
        problem = ag.problems.Tridiagonal(4, n_workers=2)
        return ag.compare(problem, "linear", method, steps=9, out=tmp_path / "run", **options)

    run("sync", seeds=1)
    assert "would discard" in error_line(lambda: run("sync", resume=True, stepsizes={"sync": 0.1}))
    for stepsize in (0.1, 0.2):
        resumed = run("pure", resume=True, stepsizes={"pure": stepsize})
    assert resumed.runs("", "pure")[0].stepsizes.tolist() == [0.1, 0.2]
