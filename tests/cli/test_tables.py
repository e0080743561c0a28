"""Tests of the commands on a CSV file with a label and an owner column."""

from __future__ import annotations

import json

import pytest

from asgrad._runs.config import TrainConfig
from asgrad.experiments.comparison.config import CompareConfig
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


def test_owners_set_the_split_and_the_workers(table, error_line):
    options = {"data": str(table), "label": "grade", "owner": "farm"}
    config = CompareConfig.read(None, options)
    assert (config.split, config.workers) == (["shared", "owner"], 3)
    assert TrainConfig.read(None, options | {"split": "iid", "workers": 2}).workers == 2
    wrong = TrainConfig.read(None, options | {"workers": 2})
    assert "number of owners in fruit, 3, got 2" in error_line(wrong.build_problem)
    options["times"] = "fixed:scale=1/2"
    assert "each of the 3 owners" in error_line(lambda: CompareConfig.read(None, options))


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
