"""Tests for the HTML report of a trace."""

from __future__ import annotations

import pytest

import asgrad as ag
from asgrad._display.page.context import ReportContext
from asgrad._display.page.sections.by_worker import by_worker_section
from asgrad._report_page import make_context

pytest.importorskip("plotly")


def test_decentralized_report_explains_sending(tmp_path):
    trace = ag.simulate("d-psgd", "linear", n_workers=4, steps=20)
    text = ag.report.write_page(trace, tmp_path / "page.html").read_text("utf-8")
    assert "sending includes waiting for neighbors" in text


def test_all_zero_charts_are_replaced_by_text():
    trace = ag.simulate("pure", "fixed", n_workers=1, steps=3)
    section = by_worker_section(make_context(trace, None))
    assert section.charts == []
    assert section.text[-1] == "Idle time, Mean delay, Maximum delay: 0 for every worker."


def test_covered_curves_have_larger_markers():
    methods = ["pure", "sync", "ace", "pure+mishchenko"]  # all but sync keep every worker busy
    traces = [ag.simulate(method, "linear", n_workers=4, steps=2000) for method in methods]
    context = ReportContext.from_traces(
        "", methods, traces, None, summary=[], settings={}, command=""
    )
    charts = by_worker_section(context).charts
    assert len(charts) == 3
    for chart in charts:
        pure, sync, ace, last = (line["marker"]["size"] for line in chart.views[""].figure["data"])
        assert pure > ace > last == sync
