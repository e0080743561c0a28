"""Tests that the table, JSON, `lines`, the exports and the report of a run say the same."""

from __future__ import annotations

import csv
import io
import json
import re
from dataclasses import replace
from unittest.mock import Mock

import numpy as np
import pytest
from matplotlib.text import Text

import asgrad as ag
from asgrad.cli.output import print_comparison_tables, print_sweep_tables
from asgrad.experiments.sweeps.records import SweepPoint
from cli.helpers import asgrad
from support.fake_results import NAN, NEVER, TIME, comparison, line
from support.sweeps import make_sweep


def read_csv(result) -> dict[str, dict[str, str]]:
    return {row["method"]: row for row in csv.DictReader(io.StringIO(result.to_csv()))}


@pytest.mark.long
@pytest.mark.parametrize("by_time", [True, False])
def test_all_outputs_include_further_seeds(by_time, tmp_path):
    problem = ag.problems.Quadratic(np.ones(2), n_workers=3, noise=1.0, x0=[3.0, 3.0])
    goal = {"target": 0.3} if by_time else {"metric": "loss"}
    methods = ["random", "shuffled"]
    folder = tmp_path / "run"
    result = ag.compare(
        problem, "exponential", methods, baseline="random", until_time=200, out=folder, **goal
    )
    (scenario,) = json.loads(asgrad("show", folder, "--json").stdout)["scenarios"]
    entries = {entry["method"]: entry for entry in scenario["results"]}
    lines = {summary.method: summary for summary in result.lines}
    rows = read_csv(result)
    report = (folder / "report.html").read_text("utf-8")
    texts = [
        str(result),
        result.to_markdown(labels=methods),
        result.to_latex(labels=methods).replace(r"\ensuremath{-}", "−"),
        re.sub("<[^>]*>", " ", report[report.index("<tbody>") :].replace("<tr>", "\n")),
    ]
    (ranking,) = result.rankings
    assert list(entries) == list(lines) == list(ranking.outcomes)
    for method, outcome in ranking.outcomes.items():
        values = outcome.all_times if by_time else outcome.all_finals("loss")
        median = np.median(values)
        digits = ".3g" if by_time else ".4g"
        assert format(median, digits) != format(np.median(values[:12]), digits)
        entry = entries[method]
        if by_time:
            found = [entry["time_to_target"][0], lines[method].times_to_target[0][0]]
        else:
            found = [entry["loss"], lines[method].loss]
        key = "median_time" if by_time else "median_final"
        assert [*found, entry[key], float(rows[method][key])] == pytest.approx([median] * 4)
        assert entry["n_seeds"] == int(rows[method]["n_seeds"]) == len(values)
        for name, text in zip([method] * 3 + [f"{method.title()} ASGD"], texts, strict=True):
            assert re.search(rf"{name} .*(?<![\d.]){median:{digits}}\b", text)
    key = "speedup" if by_time else "difference"
    numbers = [entries["shuffled"][key], *entries["shuffled"][f"{key}_interval"]]
    assert [float(rows["shuffled"][key + end]) for end in ("", "_low", "_high")] == numbers
    for text in texts[:3]:
        assert scenario["conclusion"][0].partition("%")[0] in " ".join(text.split())
    if not by_time:
        cell = "{:+.2g} ({:+.2g} to {:+.2g})".format(*numbers)
        assert all(cell in text.replace("−", "-") for text in texts)


@pytest.mark.parametrize("is_sweep", [False, True])
def test_remarks_reach_every_output(is_sweep):
    cells, settings = line("shaky", [1, 1, NEVER])
    cells[2] = replace(cells[2], status="diverged", gradient_norm=NAN)
    lines = [
        line("edgy", [1] * 3, edge="largest"),
        line("stuck", [NEVER] * 3, gradient_norm=0.75),
        line("idle", [NEVER] * 3, gradient_norm=0.4, n_steps=0),
        line("wild", [NEVER] * 3, chosen=False),
        (cells, settings),
    ]
    remarks = {
        "edgy": "The best stepsize is the largest tried (edgy); try a wider grid.",
        "stuck": "No improvement in gradient norm at the chosen stepsize: stuck.",
        "idle": "No step was taken before the run ended: idle.",
        "wild": "Diverged at every stepsize: wild.",
        "shaky": "Diverged at the chosen stepsize: shaky (1 seed).",
    }
    result = comparison(lines, TIME, targets=[0.5])
    if is_sweep:
        result = make_sweep(SweepPoint({"workers": 2}, result))
    reporter = Mock(verbose=False)
    (print_sweep_tables if is_sweep else print_comparison_tables)(reporter, result)
    assert reporter.record.call_args.kwargs["scenarios"][0]["remarks"] == list(remarks.values())
    assert {method: row["remarks"] for method, row in read_csv(result).items()} == remarks
    for text in (str(result), result.to_markdown(verbose=True), result._repr_html_()):
        assert [remark for remark in remarks.values() if remark not in text] == []
    remarks["edgy"] = "The best stepsize is the largest tried (edgy)."  # a paper gets no advice
    for text in (result.to_latex(), result.to_markdown()):
        assert [remark for remark in remarks.values() if remark not in text] == []


def test_varied_setting_keeps_its_column():
    result = comparison([line("sync")], TIME, targets=[0.5])
    row = read_csv(make_sweep(SweepPoint({"difference": 7}, result)))["sync"]
    assert (row["difference"], row["result_difference"]) == ("7", "")


@pytest.mark.slow
@pytest.mark.parametrize(("test", "words"), [(None, "training accuracy"), (0.2, "test accuracy")])
def test_accuracy_is_always_named(test, words, tmp_path):
    problem = ag.problems.Softmax("digits", n_workers=2, split="shuffled", batch=8, test=test)
    options = {"steps": 10, "metric": "accuracy", "stepsizes": [0.1], "seeds": 6}
    sweep = ag.sweep(problem, "fixed", ["sync", "pure"], vary={"evaluations": [4, 5]}, **options)
    result = sweep.points[0].comparison
    summary = ag.report.summary_figure(result)
    figures = [result.plot(), result.plot(x="step"), sweep.plot(), summary]
    texts = [" ".join(item.get_text() for item in figure.findobj(Text)) for figure in figures]
    for run in (result, sweep):
        texts += [str(run), run.to_markdown()]
        assert read_csv(run)["sync"]["accuracy_name"] == words
        page = ag.report.write_page(run, tmp_path / f"{type(run).__name__}.html").read_text("utf-8")
        assert not re.search(r'("text": ?"|>)(final )?accuracy', page, re.I)
    for text in texts:
        text = " ".join(text.lower().split())
        assert text.count("accuracy") == text.count(words) > 0
        assert not re.search("target|speed-up|as fast as|reached", text)
