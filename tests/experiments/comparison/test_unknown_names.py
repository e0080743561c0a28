"""Asking a comparison for a scenario or a method that it lacks."""

import pytest

import asgrad as ag


@pytest.mark.parametrize(
    ("scenario", "method", "text"),
    [("", "ace", "no method 'ace'; it has 'sync', 'pure'"), ("iid", "pure", "no scenario 'iid'")],
)
def test_unknown_name_is_rejected(scenario, method, text):
    problem = ag.problems.Tridiagonal(4, n_workers=2)
    comparison = ag.compare(problem, "linear", ["sync", "pure"], stepsizes=[0.1], steps=4, seeds=1)
    with pytest.raises(ag.AsgradError, match=text):
        comparison.runs(scenario, method)
    with pytest.raises(ag.AsgradError, match=text):
        comparison.trace(scenario, method, 0)
    assert len(comparison.runs("", "pure")) == 1
