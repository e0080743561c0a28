"""Tests of the figures and tables for papers, and of the presentation of sweeps."""

from __future__ import annotations

import csv
import io
import math
from dataclasses import replace

import numpy as np
import pytest

import asgrad as ag
from asgrad import report
from asgrad._display.page.sections.convergence import convergence_section
from asgrad.experiments.comparison.views.stepsize_heatmap import grid_section
from asgrad.report.page import make_context
from support.sweeps import MISS, make_sweep, point, small_comparison, worker_sweep


def test_sweep_table_shows_target_ranges_and_misses():
    lines = worker_sweep().to_markdown(labels=["A", "B"]).splitlines()
    assert lines[0] == "| workers | A | B |"
    assert lines[2:5] == [
        "| 2 | not reached | not reached (2 of 3 missed) |",
        "| 4 | 50 (1 of 3 missed) | **21 (20–25)** |",
        "| 16 | 11 (10–12) | **5 (4–6)** |",
    ]
    assert lines[-1].startswith("Sustained time to ‖∇f‖ ≤ 0.5 (s)")
    assert "≤ 0.5" in worker_sweep().to_markdown(metric="loss")
    assert "6 of 18 runs missed the target" in report.sweep_text(worker_sweep())


def test_tidy_table_keeps_every_seed(tmp_path):
    text = worker_sweep().to_csv(tmp_path / "new" / "a.csv", methods="pure", labels=["=A1"])
    assert (tmp_path / "new" / "a.csv").read_text("utf-8") == text
    rows = list(csv.DictReader(io.StringIO(text)))
    times = [float(row["sustained_time_to_target"]) for row in rows]
    assert times == [40, MISS, MISS, 20, 21, 25, 4, 6, 5]
    assert [row["reached"] for row in rows[:2]] == ["True", "False"]
    assert {(row["target"], row["method_label"]) for row in rows} == {("0.5", "'=A1")}


def test_other_time_metric_equals_a_run_with_it():
    problem = ag.problems.Quadratic(np.ones(1), n_workers=3, noise=1.0, x0=[3.0])
    runs = {
        metric: ag.compare(
            problem, "exponential", "pure", stepsizes=[0.1], until_time=200, target=0.2,
            metric=metric,
        )
        for metric in ("time_to_target", "sustained_time_to_target")
    }  # fmt: skip
    first, sustained = ([cell.times_to_target[0] for cell in run.cells] for run in runs.values())
    assert all(a <= b for a, b in zip(first, sustained, strict=True))
    assert first != sustained
    for metric, expected in zip(runs, (first, sustained), strict=True):
        for run in runs.values():
            rows = csv.DictReader(io.StringIO(run.to_csv(metric=metric)))
            assert [float(row[metric]) for row in rows] == expected


def test_comparison_tables_carry_each_target():
    assert r"\ensuremath{\leq} 0.5 (s)" in small_comparison().to_latex()
    problem = ag.problems.Quadratic(np.ones(1), n_workers=1, x0=[4.0])
    result = ag.compare(
        {"a": problem, "b": problem}, "fixed", "sync", stepsizes=[0.5], seeds=1, steps=4,
        target=[1e-3, 2.5],
    )  # fmt: skip
    lines = result.to_markdown().splitlines()
    assert lines[2] == "| *a, target: ‖∇f‖ ≤ 2.5* |  |  |  |"
    assert lines[8] == "| *b, target: ‖∇f‖ ≤ 0.001* |  |  |  |"
    assert "not reached" in lines[9]
    assert result.to_latex().count(r"\multicolumn{4}") == 4


def test_report_panels_share_their_scale():
    problems = {str(x): ag.problems.Quadratic(np.ones(1), n_workers=1, x0=[x]) for x in (5.0, 90.0)}
    result = ag.compare(problems, "fixed", "sync", stepsizes=[0.1, 0.5], seeds=1, steps=4)
    context = make_context(result, None)
    left, right = (
        c.views["times gradient_norm"].figure for c in convergence_section(context).charts
    )
    assert left["extents"] == right["extents"]
    highest = max(scenario.start["gradient_norm"] for scenario in result.scenarios)
    assert left["extents"]["linear"][1] == pytest.approx(highest, rel=1e-4)
    left, right = (chart.views[""].figure["data"][0] for chart in grid_section(context).charts)
    assert (left["zmin"], left["zmax"]) == (right["zmin"], right["zmax"])


def test_diverged_method_is_shown():
    base = small_comparison()
    cells = [replace(cell, chosen=cell.method == "sync") for cell in base.cells]
    result = replace(base, cells=cells)
    assert "| Pure ASGD | — | diverged | diverged |" in result.to_markdown()


@pytest.mark.parametrize("target", [0.5, math.nan])
def test_sweep_report_files(tmp_path, target):
    pytest.importorskip("plotly")
    sweep = make_sweep(point({"data": "<b>"}, sync=[MISS] * 3, pure=[MISS] * 3))
    report.write_sweep_report(replace(sweep, target=target, complete=False), tmp_path)
    assert (tmp_path / "figures" / "sweep.png").read_bytes().startswith(b"\x89PNG")
    assert len((tmp_path / "results.csv").read_text("utf-8").splitlines()) == 7
    page = (tmp_path / "report.html").read_text("utf-8")
    assert "&lt;b&gt;" in page
    assert "<b>" not in page
    assert "interrupted" in page
