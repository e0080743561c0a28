"""Tests of the tables for papers."""

from __future__ import annotations

import csv
import io
import re
from dataclasses import replace

import numpy as np
import pytest

import asgrad as ag
from asgrad._base.notes import with_advice
from asgrad.experiments.comparison.findings.client_names import CLIENT_RATE
from support.fake_results import TIME, comparison, line, race, tie
from support.sweeps import MISS, small_comparison, worker_sweep

pytestmark = pytest.mark.slow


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
    assert lines[2] == "| *a, target: ‖∇f‖ ≤ 2.5* |  |  |  |  |"
    assert lines[8] == "| *b, target: ‖∇f‖ ≤ 0.001* |  |  |  |  |"
    assert "not reached" in lines[9]
    assert result.to_latex().count(r"\multicolumn{5}") == 4


def test_diverged_method_is_shown():
    base = small_comparison()
    cells = [replace(cell, chosen=cell.method == "sync") for cell in base.cells]
    result = replace(base, cells=cells)
    row = result.to_markdown().splitlines()[3]
    assert re.fullmatch(r"\| Pure ASGD \| — \| diverged \| 0/3 \| .* \| diverged \|", row)


def test_rows_are_ranked_unless_methods_gives_an_order():
    def names(**options):
        return [row.split(" | ")[0][2:] for row in tie().to_markdown(**options).splitlines()[2:-2]]

    assert names() == ["Pure ASGD", "ACE", "Synchronous SGD"]
    assert names(labels=["S", "A", "P"]) == ["P", "A", "S"]
    assert names(methods=["sync", "pure"]) == ["Synchronous SGD", "Pure ASGD"]


def test_omitting_a_method_creates_no_winner():
    text = tie().to_markdown(methods=["pure", "sync"])
    assert "Fastest: Pure ASGD or ACE;" in text
    assert "Only 2 of the 3 compared methods" in text
    beaten = race(sync=[60] * 6, ace=[10] * 6, pure=[20] * 6)
    assert "**" not in beaten.to_markdown(methods=["pure", "sync"])
    assert "| Pure ASGD | 0.5 | 20 | 6/6 | 3.0× (3.0–3.0) |" in beaten.to_markdown(methods="pure")
    row = next(csv.DictReader(io.StringIO(beaten.to_csv(methods="pure"))))
    keys = "speedup", "speedup_low", "verdict", "unbeaten", "winner"
    assert [row[key] for key in keys] == ["3.0", "3.0", "faster", "False", "False"]


def test_exports_keep_the_warnings_about_edges():
    edges = {"edge": "largest", "parameter": "batch=3", "parameter_edge": "smallest"}
    result = comparison([line("rennala", **edges), line("sync")], TIME)
    assert r"| Rennala SGD | 0.5\* | batch=3\* |" in result.to_markdown()
    for text in (result.to_markdown(), result.to_latex()):
        assert "best stepsize is the largest tried (Rennala SGD)" in text
        assert "best parameter is the smallest tried (Rennala SGD)" in text
    assert "tried" not in result.to_markdown(methods="sync")
    row = next(csv.DictReader(io.StringIO(result.to_csv())))
    assert (row["stepsize_edge"], row["parameter_edge"]) == ("largest", "smallest")


def test_caption_names_the_data_model_budget_and_seeds():
    result = comparison([line("sync", [1, 2])], problem="softmax on digits, 3 workers")
    caption, label = re.search(r"\\caption\{(.*)\}\n\\label\{(.*)\}", result.to_latex()).groups()
    assert all(part in caption for part in ("Softmax on digits, 3 workers", "200 s", "2 seeds"))
    assert label == "tab:softmax-on-digits-gradient-norm"


def test_export_has_the_verdict_and_its_caveats_under_the_labels():
    methods = {"sync": 60, "pure": 30, "pure+clip": 10}
    warning = with_advice("pure+clip: it differs from pure, but not from pure+adam", "Fix it")
    result = comparison(
        [line(method, [time] * 6) for method, time in methods.items()],
        TIME, warnings=[warning], redraw_note="Redrawn.",
    )  # fmt: skip
    labels = ["DiLoCo", "Async", "Ours"]
    assert re.findall(r"raggedright (.*)", result.to_latex(labels=labels)) == [
        r"Ours is fastest, 6.0{\texttimes} as fast as DiLoCo.",
        r"Ours is 3.0{\texttimes} (3.0{\textendash}3.0) as fast as the runner-up, Async.",
        "Ours: it differs from Async, but not from pure+adam.",
    ]
    for export in (result.to_latex, result.to_markdown):
        for note in ("Redrawn.", "Fix it."):
            assert note in export(verbose=True)
            assert note not in export()


def test_labels_do_not_replace_ordinary_words():
    warning = "random: the column 'random' has rows that were drawn at random."
    result = comparison([line("random"), line("sync")], TIME, warnings=[warning])
    text = result.to_markdown(labels={"random": "Ours"})
    assert "Ours: the column 'random' has rows that were drawn at random." in text


@pytest.mark.parametrize(
    ("value", "cells"),
    [
        (0.123456, r"| 0.123\* | 0.7 | size=8, depth=2 |"),
        (0.7, r"| 0.123 | 0.7\* | size=8, depth=2 |"),
        (8, r"| 0.123 | 0.7 | size=8\*, depth=2 |"),
        (None, r"| 0.123\* | 0.7 | size=8\*, depth=2\* |"),
    ],
)
def test_asterisk_marks_the_parameter_that_is_at_an_edge(value, cells):
    parameter = f"size=8,depth=2,{CLIENT_RATE}=0.123456,momentum=0.7"
    runs, settings = line("buffered", parameter=parameter, parameter_edge="largest")
    result = comparison([(runs, replace(settings, edge_value=value))], TIME)
    assert cells in result.to_markdown()
