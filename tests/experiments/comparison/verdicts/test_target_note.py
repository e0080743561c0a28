"""A default target that depends on the seeds gets one stored note."""

from __future__ import annotations

import numpy as np
import pytest

import asgrad as ag
from asgrad.engine.replay.metrics import METRICS
from asgrad.experiments.comparison.verdicts.target_note import describe_spread


def list_notes(run):
    return [note for note in run.rankings[0].notes() if "--target" in note]


@pytest.mark.parametrize(
    ("metric", "start", "levels", "is_noted"),
    [
        ("gradient_norm", 1, [0.01, 0.03], True),
        ("gradient_norm", 1, [0.3, 0.4], False),
        ("loss", 1001, [1000, 1000.3], True),
        ("loss", 1, [0.01, 0.03], False),
        ("accuracy", 0, [0.6, 0.9], True),
        ("accuracy", 0, [0.88, 0.9], False),
    ],
)
def test_spread_is_judged_in_the_units_of_the_metric(metric, start, levels, is_noted):
    assert bool(describe_spread(METRICS[metric], start, levels, "sync")) == is_noted


def test_levels_are_written_like_the_target_in_the_header():
    note = describe_spread(METRICS["gradient_norm"], 1, [0.03512, 0.10749], "sync")
    assert "from 0.0351 to 0.107." in note


@pytest.mark.slow
def test_note_is_stored_until_a_target_is_given(tmp_path, no_figures):
    """With four samples, the test loss of the optimum depends on the seed that draws them."""
    rng = np.random.default_rng(0)
    problem = ag.problems.LeastSquares(
        np.ones((40, 1)), 2 + rng.normal(size=40), n_workers=2, split="shared", test=0.1
    )
    arguments = problem, "linear", ["sync"]
    options = {"metric": "test_loss", "until_time": 60, "stepsizes": [0.5], "seeds": 6}
    ag.compare(*arguments, target="auto", out=tmp_path / "run", **options)
    (note,) = list_notes(ag.Comparison.load(tmp_path / "run"))
    assert not list_notes(ag.compare(*arguments, **options))
    options |= {"vary": {"window": [0.2]}, "out": tmp_path / "sweep"}
    assert list_notes(ag.sweep(*arguments, target="auto", **options)) == [note]
    assert list_notes(ag.sweep(*arguments, resume=True, target="auto", **options)) == [note]
    assert not list_notes(ag.sweep(*arguments, resume=True, target=0.5, **options))


@pytest.mark.long
def test_baseline_that_often_misses_its_target_is_noted():
    rng = np.random.default_rng(1)
    features = rng.normal(size=(500, 5))
    targets = features.sum(axis=1) + rng.normal(size=500)
    problem = ag.problems.LeastSquares(
        features, targets, n_workers=4, split="shared", batch=32, test=0.2
    )
    options = {"metric": "test_loss", "target": "auto", "until_time": 600, "seeds": 24}
    steady, missed = (ag.compare(problem, "linear", ["sync"], seed=s, **options) for s in (0, 1))
    assert not list_notes(steady)
    (note,) = list_notes(missed)
    assert f"only {np.isfinite(missed.outcomes()[0].times).sum()} of 24" in note
