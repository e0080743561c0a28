"""Tests for the figures of traces."""

import pytest

import asgrad as ag


@pytest.mark.parametrize(
    ("method", "statuses"), [("pure", ["applied"]), ("m-sync:m=1", ["applied", "canceled"])]
)
def test_gantt_legend_lists_only_what_is_drawn(method, statuses):
    trace = ag.simulate(method, "fixed:1,3", n_workers=2, steps=50)
    (legend,) = ag.report.gantt(trace).legends
    assert [text.get_text() for text in legend.get_texts()] == statuses


@pytest.mark.slow
@pytest.mark.parametrize(("begins", "is_listed"), [(2, True), (400, False)])
def test_gantt_legend_lists_only_outages_in_its_window(begins, is_listed):
    times = f"fixed:1,3+away:workers=0,begins={begins},ends={begins + 10}"
    (legend,) = ag.report.gantt(ag.simulate("pure", times, n_workers=2, until_time=500)).legends
    assert ("offline" in [text.get_text() for text in legend.get_texts()]) == is_listed
