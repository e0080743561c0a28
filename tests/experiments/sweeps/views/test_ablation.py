"""A sweep over a method's own parameter has one curve."""

import csv
import io
from types import SimpleNamespace

import pytest

import asgrad as ag
from asgrad.experiments.comparison.views.ablation import find_curves
from asgrad.experiments.comparison.views.method_selection import MethodSelection
from asgrad.experiments.sweeps.views.layout import SweepLayout

pytestmark = pytest.mark.slow

BATCHES = [1, 2, 4]
LABELS = [f"rennala:batch={batch}" for batch in BATCHES]


def sweep(methods, vary):
    problem = ag.problems.Tridiagonal(4, n_workers=3, noise=0.01)
    options = {"until_time": 30, "seeds": 1, "stepsizes": [0.3], "evaluations": 5, "metric": "loss"}
    return ag.sweep(problem, "linear", methods, vary=vary, progress=False, force=True, **options)


def test_table_figure_and_export_have_one_curve():
    result = sweep(lambda batch: ["sync", f"rennala:batch={batch}"], {"batch": BATCHES})
    losses = [point.comparison.cells[1].loss for point in result.points]
    ((_, panel),) = SweepLayout.from_selection(MethodSelection.from_run("test", result)).panels
    assert list(panel) == ["sync", "rennala"]
    assert (panel["rennala"].x.tolist(), panel["rennala"].median.tolist()) == (BATCHES, losses)
    assert "batch=" not in result.to_markdown().partition("\n|")[2].partition("\n")[0]
    assert "—" not in str(result).partition("Speed")[0]
    rows = list(csv.DictReader(io.StringIO(result.to_csv(labels={"rennala": "Ours"}))))[1::2]
    assert [(row["method"], row["method_label"]) for row in rows] == [(r, "Ours") for r in LABELS]
    (row,) = csv.DictReader(io.StringIO(result.to_csv(methods=[LABELS[1]])))
    assert (row["batch"], float(row["loss"])) == ("2", pytest.approx(losses[1]))


def test_edge_warning_names_the_curve():
    problem = ag.problems.Tridiagonal(4, n_workers=3, noise=0.01)
    options = {"until_time": 30, "seeds": 1, "stepsizes": [0.01, 0.02], "progress": False}
    result = ag.sweep(problem, "linear", None, vary={"methods": LABELS}, **options)
    assert "the largest tried (Rennala SGD)" in result.to_markdown()


def test_varied_list_of_methods_gets_a_numeric_axis():
    selection = MethodSelection.from_run("test", sweep(None, {"methods": LABELS}))
    layout = SweepLayout.from_selection(selection)
    assert layout.ticks == {"batch=1": 1.0, "batch=2": 2.0, "batch=4": 4.0}
    assert (layout.x_scale, list(selection.labels)) == ("linear", ["rennala"])


@pytest.mark.parametrize(
    ("setting", "first", "second", "expected"),
    [
        ("p", "sync pure+mine", "sync pure+mine:p=2", "sync pure+mine"),  # a default is omitted
        ("p", "a:p=1,q=1 a:p=1,q=2", "a:p=2,q=1 a:p=2,q=2", "a:q=1 a:q=2"),
        ("p", "a a:p=1", "a a:p=2", "a a:p=*"),
        ("p", "a:p=1 a:p=2", "a:p=2 a:p=4", "a:p=* a:p=2 a:p=4"),
        ("momentum", "pure", "pure+heavy-ball", "pure"),
        ("methods", "sync pure", "ace pure+clip", "sync pure ace pure+clip"),
        ("methods", "a:p=1 a:p=2", "a:p=2 a:p=1", "a:p=1 a:p=2"),
    ],
)
def test_names_of_curves(setting, first, second, expected):
    outcomes = [
        SimpleNamespace(settings={setting: index}, method=label)
        for index, labels in enumerate((first, second))
        for label in labels.split()
    ]
    curves = find_curves(outcomes)
    names = {curves.get((repr(o.settings), o.method), o.method) for o in outcomes}
    assert names == set(expected.split())
