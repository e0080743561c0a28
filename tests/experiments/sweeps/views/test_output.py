"""Tests of the tables and files of a sweep."""

from __future__ import annotations

import math
import re
from dataclasses import replace

import pytest

from asgrad.experiments.sweeps.records import SweepPoint
from asgrad.experiments.sweeps.views.output import sweep_html, sweep_text, write_sweep_report
from support.fake_results import TIME, comparison, line, race, tie
from support.sweeps import MISS, make_sweep, point, worker_sweep

pytestmark = pytest.mark.slow


def sweep_of(*results):
    """Return a sweep with these comparisons at 1, 2, ... workers."""
    points = (SweepPoint({"workers": n}, result) for n, result in enumerate(results, 1))
    return replace(make_sweep(*points), target=0.3)


def test_table_shows_target_ranges_and_misses():
    lines = worker_sweep().to_markdown(labels=["A", "B"]).splitlines()
    assert lines[0] == "| workers | A | B |"
    assert lines[2:5] == [
        "| 2 | too slow (0/3) | not reached (1/3) |",
        "| 4 | 50 (2/3) | 21 (20–25; 3/3) |",
        "| 16 | 11 (10–12; 3/3) | 5 (4–6; 3/3) |",
    ]
    assert lines[-1].startswith("Sustained time to ‖∇f‖ ≤ 0.5 (s)")
    assert lines[-1].count("too few seeds") == 1
    assert "≤ 0.5" in worker_sweep().to_markdown(metric="loss")
    assert "not reached in 6 of 18 runs" in sweep_text(worker_sweep())


def test_each_point_has_its_verdict_and_speedups():
    sweep = sweep_of(tie(), race(sync=[60] * 6, ace=[10] * 6, pure=[20] * 6))
    text = str(sweep)
    assert "workers=1: Fastest: pure or ace;" in text
    assert "workers=2: ace is fastest, 6.0× as fast as sync." in text
    assert "workers=1: pure is 2.5× as fast as sync." in text
    assert "workers=2: ace is 2.0× (2.0–2.0) as fast as" in text
    assert re.findall(r"^workers=(\d):", text, re.M) == ["1", "1", "2", "2"]
    assert "| 2 | baseline | 6.0× (6.0–6.0) | 3.0× (3.0–3.0) |" in sweep.to_markdown()
    bold = ["25 (20–30; 6/6)", "24 (6/6)", "10 (6/6)"]
    assert re.findall(r"\*\*(.+?)\*\*", sweep.to_markdown()) == bold
    assert re.findall("<strong>(.+?)</strong>", sweep_html(sweep)) == bold


def test_plain_text_fits_80_columns_and_does_not_explain_bold():
    sweep = sweep_of(tie())
    assert max(map(len, str(sweep).splitlines())) <= 80
    assert "Bold" not in str(sweep)
    assert "Bold" in sweep.to_markdown()


def test_every_format_keeps_the_warning_about_the_edge():
    sweep = sweep_of(comparison([line("sync"), line("ace", edge="largest")], TIME))
    for text in (str(sweep), sweep_html(sweep), sweep.to_markdown(), sweep.to_latex()):
        assert "best stepsize is the largest tried" in text


@pytest.mark.parametrize("target", [0.5, math.nan])
def test_sweep_report_files(tmp_path, target):
    pytest.importorskip("plotly")
    sweep = make_sweep(point({"data": "<b>"}, sync=[MISS] * 3, pure=[MISS] * 3))
    write_sweep_report(replace(sweep, target=target, complete=False), tmp_path)
    assert (tmp_path / "figures" / "sweep.png").read_bytes().startswith(b"\x89PNG")
    assert len((tmp_path / "results.csv").read_text("utf-8").splitlines()) == 7
    page = (tmp_path / "report.html").read_text("utf-8")
    assert "&lt;b&gt;" in page
    assert "<b>" not in page
    assert "interrupted" in page
