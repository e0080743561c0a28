"""With `validation`, the test set has no influence on the tuned settings."""

from __future__ import annotations

import numpy as np
import pytest

import asgrad as ag

pytestmark = pytest.mark.slow
FEATURES = np.random.default_rng(0).normal(size=(80, 2))
OPTIONS = {"until_time": 20, "seeds": 2, "metric": "test_loss", "stepsizes": [0.001, 0.3]}
WARNING = "test set also chose the settings"


def make_problem():
    """The test targets have the opposite sign, so the test set favors learning nothing."""
    targets = FEATURES.sum(axis=1)
    return ag.problems.LeastSquares(FEATURES, targets, n_workers=2, test=(FEATURES, -targets))


def compare(problem=None, **options):
    return ag.compare(problem or make_problem(), "linear", ["sync"], **OPTIONS | options)


def words(result):
    return " ".join(str(result).split())


def test_validation_chooses_and_the_test_set_is_reported():
    plain = compare()
    validated = compare(validation=0.2)
    given = compare(stepsizes=[0.3])
    assert [each.outcomes()[0].stepsize for each in (plain, validated)] == [0.001, 0.3]
    assert validated.outcomes()[0].finals["test_loss"] == given.outcomes()[0].finals["test_loss"]
    assert [WARNING in words(each) for each in (plain, validated, given)] == [True, False, False]


def test_sweep_tunes_on_validation_data():
    options = {"vary": {"window": [0.2]}, "validation": 0.2, **OPTIONS}
    (point,) = ag.sweep(make_problem(), "linear", ["sync"], **options).points
    assert point.comparison.outcomes()[0].stepsize == 0.3


def test_resuming_keeps_the_validation(tmp_path, error_line):
    compare(out=tmp_path / "a", validation=0.2)
    assert compare(out=tmp_path / "a", resume=True).outcomes()[0].stepsize == 0.3
    compare(out=tmp_path / "b")
    assert WARNING in words(ag.Comparison.load(tmp_path / "b"))
    text = error_line(lambda: compare(out=tmp_path / "b", resume=True, validation=0.2))
    assert "validation = None, this one has 0.2" in text


def test_unusable_validation(error_line):
    for value in (0, 1, True, np.nan, "0.1"):
        assert "fraction in (0, 1)" in error_line(lambda value=value: compare(validation=value))
    assert "at least one sample" in error_line(lambda: compare(validation=1e-9))
    assert "separate tuning runs" in error_line(lambda: compare(validation=0.2, protocol="grid"))
    quadratic = ag.problems.Tridiagonal(4)
    assert "requires a linear" in error_line(
        lambda: compare(quadratic, metric="loss", validation=0.2)
    )
    assert "on training data" in error_line(lambda: compare(validation=0.2, metric="loss"))


def test_resumed_sweep_keeps_the_validation(tmp_path):
    arguments = make_problem(), "linear", ["sync"]
    options = {"out": tmp_path / "run", **OPTIONS}
    ag.sweep(*arguments, vary={"seed": [0]}, validation=0.2, **options)
    resumed = ag.sweep(*arguments, vary={"seed": [0, 1]}, resume=True, **options)
    assert [point.comparison.outcomes()[0].stepsize for point in resumed.points] == [0.3, 0.3]
