"""The default figure of a comparison experiment."""

import numpy as np
import pytest

import asgrad as ag
from asgrad.experiments.papers.experiment import Curve
from asgrad.experiments.papers.harness.curve_figure import draw_comparison
from asgrad.experiments.papers.harness.final_values import final_ratios


def test_spike_does_not_push_final_values_off_the_axis():
    problem = ag.problems.Quadratic(np.ones(2), n_workers=2)
    comparison = ag.compare(
        problem, times="fixed", methods=["pure"], steps=10, stepsizes=[0.1], seeds=1,
        protocol="grid",
    )  # fmt: skip
    points = np.arange(4), np.array([[1.0, 1e6, 1e-3, 1e-16]])
    extra = {comparison.scenarios[0].name: {"spiky": Curve(points, points)}}
    bottom, _ = draw_comparison(comparison, extra).axes[0].get_ylim()
    assert 1e-10 < bottom < 1e-3


@pytest.mark.parametrize(("budget", "axis"), [("steps", "steps"), ("until_time", "times")])
def test_figure_shows_the_judged_ratio(budget, axis):
    problem = ag.problems.Quadratic([0.01, 1.0], n_workers=3, heterogeneity=1.0)
    comparison = ag.compare(
        problem, "fixed:1,2,9", ["pure", "sync"], stepsizes=[0.01, 0.1, 1], seeds=1,
        metric="gradient_norm", protocol="grid", evaluations=200, **{budget: 200},
    )  # fmt: skip
    (panel,) = draw_comparison(comparison, {}).axes
    pure, sync = (np.median(line.get_ydata()[line.get_xdata() >= 160]) for line in panel.lines)
    (judged,) = final_ratios(comparison, "", "pure", "sync", axis)
    assert pure / sync == pytest.approx(judged, rel=0.1)
