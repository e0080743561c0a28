"""The default figure of a comparison experiment."""

import numpy as np

import asgrad as ag
from asgrad.papers.experiment import Curve
from asgrad.papers.harness.curve_figure import draw_comparison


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
