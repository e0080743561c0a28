"""Tests of the x-axis of a sweep over spec strings."""

from __future__ import annotations

import pytest

from asgrad.experiments.comparison.views.method_selection import MethodSelection
from asgrad.experiments.sweeps.views.layout import SweepLayout
from support.sweeps import make_sweep, point

pytestmark = pytest.mark.slow


def lay_out(*specs):
    sweep = make_sweep(*(point({"times": spec}, sync=[2] * 3, pure=[1] * 3) for spec in specs))
    return SweepLayout.from_selection(MethodSelection.from_run("test", sweep))


def test_one_varied_parameter_becomes_the_axis():
    layout = lay_out("stragglers:slowdown=2.0,share=0.5", "stragglers:slowdown=10,share=0.5")
    assert (layout.x_label, layout.x_scale) == ("slowdown", "linear")
    assert layout.ticks == {"2": 2, "10": 10}


@pytest.mark.parametrize("other", ["scale=3/2,sigma=1", "scale=1/2,sigma=1.0", "scale=1,sigma=2"])
def test_other_differences_are_categories(other):
    layout = lay_out("log-normal:scale=1/2,sigma=1", f"log-normal:{other}")
    assert (layout.x_label, layout.x_scale) == ("times", "category")
