"""Tests of the commands on a CSV file with a label and an owner column."""

from __future__ import annotations

import json

import numpy as np
import pytest

from asgrad._runs.config import TrainConfig
from asgrad.experiments.comparison.config import CompareConfig
from asgrad.problems import LeastSquares
from asgrad.problems.description import list_notes
from asgrad.training.stored_run import StoredTraining
from cli.helpers import asgrad, get_error

TABLE = """length,color,farm,grade
1.5,red,west,good
,green,west,poor
2.5,red,east,good
0.5,green,east,poor
3.0,green,hill,good
1.0,red,hill,poor
"""


@pytest.fixture
def table(tmp_path):
    """Return the path of a small table."""
    (tmp_path / "fruit.csv").write_text(TABLE)
    return tmp_path / "fruit.csv"


def test_note_lists_the_first_and_last_owners_in_worker_order():
    def get_notes(owners):
        return list_notes(LeastSquares(np.eye(len(owners)), np.arange(len(owners)), split=owners))

    assert get_notes(["s2", "s9", "s10"]) == ["the workers are, in this order, 's2', 's9', 's10'"]
    assert get_notes([2, 0, 1]) == []  # these are the workers' indices
    (note,) = get_notes(list(range(1, 31)))
    assert "'10', 10 more, '21'" in note
    assert note.endswith("'30'")


def test_owners_set_the_split_and_the_workers(table, error_line):
    options = {"data": str(table), "label": "grade", "owner": "farm"}
    config = CompareConfig.read(None, options)
    assert (config.split, config.workers) == (["shared", "owner"], 3)
    assert TrainConfig.read(None, options | {"split": "iid", "workers": 2}).workers == 2
    wrong = TrainConfig.read(None, options | {"workers": 2})
    assert "number of owners in fruit, 3, got 2" in error_line(wrong.build_problem)
    options["times"] = "fixed:scale=1/2"
    assert "each of the 3 owners" in error_line(lambda: CompareConfig.read(None, options))


def test_options_in_a_file(table, tmp_path):
    (path := tmp_path / "config.toml").write_text(
        'data = "fruit.csv"\nlabel = -1\nowner = 2\ndrop = "color"\nmissing = [3]\nbatch = 0\n'
    )
    problem = TrainConfig.read(path, {}).build_problem()
    assert (problem.n_workers, problem.preprocessing.columns) == (3, ("length",))
    assert problem.preprocessing.to_dict()["median"] == [1.25]


@pytest.mark.slow
def test_options_on_the_command_line(tmp_path):
    (path := tmp_path / "t.csv").write_text("1;2;3;0\n1.250;5;1;1\n-9;1;7;1\n3;8;2;0\n")
    result = asgrad("train", "--data", path, "--label", "-1", "--no-header", "--decimal", "comma",
                    "--missing", "-9,n a", "--features", "0,2", "--workers", "1", "--on", "virtual",
                    "--steps", "2", "--batch-size", "0", "--out", tmp_path / "run")  # fmt: skip
    assert result.returncode == 0, result.stderr
    stored = StoredTraining.load(tmp_path / "run")
    fitted = json.loads(stored.metadata["problem"]["preprocessing"])
    assert (fitted["features"], fitted["median"]) == (["0", "2", "(intercept)"], [3, 2.5])
    assert (stored.config.header, stored.config.missing) == (False, ["-9", "n a"])


@pytest.mark.slow
def test_train_show_resume_and_verify(table, tmp_path):
    (tmp_path / "times.csv").write_text("worker,seconds\nWest,1\nHill,2\nEast,4\n")
    run = tmp_path / "run"
    result = asgrad("train", "--data", table, "--label", "grade", "--owner", "farm",
                    "--on", "virtual", "--times", tmp_path / "times.csv", "--steps", "20",
                    "--batch-size", "2", "--out", run)  # fmt: skip
    assert result.returncode == 0, result.stderr
    note = "note: imputed 1 missing value with the median: 'length'"
    assert note in result.stdout
    assert note in asgrad("show", run).stdout
    stored = json.loads(StoredTraining.load(run).metadata["problem"]["preprocessing"])
    assert (stored["median"], stored["classes"]) == ([1.5], ["good", "poor"])
    assert StoredTraining.load(run).trace.header.names == ["East", "Hill", "West"]
    assert asgrad("train", "--resume", run, "--steps", "30").returncode == 0
    assert "bit for bit" in asgrad("verify", run).stdout
    table.write_text(TABLE.replace("3.0", "4.0"))
    assert "was run with other data" in get_error("verify", run)


@pytest.mark.slow
@pytest.mark.usefixtures("no_figures")
def test_run_keeps_owners_that_are_now_subtotals(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    rows = "a,1,.5\na,3,.1\na Ergebnis,4,.6\nb,2,.7\nb,7,.2\nb Ergebnis,9,.9\n"
    (tmp_path / "t.csv").write_text(f"shop,x,y\n{rows}")
    options = "--steps 9 --data t.csv --label y --owner shop --lr 0.01 --batch-size 1 --out run"
    with monkeypatch.context() as patch:  # as in release 0.3.0
        patch.setattr("asgrad._base.tables.summaries._find_block_sums", lambda *_: [])
        result = asgrad("train", *options.split())
    assert result.returncode == 0
    order = "in this order, 'a', 'a Ergebnis', 'b', 'b Ergebnis'"
    assert (result.stdout + result.stderr).count(order) == 1
    assert not any("in this order" in p.read_text("utf-8") for p in tmp_path.rglob("*.json"))
    assert asgrad("train", "--resume", "run", "--steps", "12").returncode == 0
    headers = tmp_path.glob("run/**/header.json")
    assert {json.loads(path.read_text())["n_workers"] for path in headers} == {4}
