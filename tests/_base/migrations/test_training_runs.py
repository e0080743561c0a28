"""Training runs of earlier releases predict and verify, and a failed command changes no file."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import asgrad as ag
from asgrad._base.files import read_json, write_json
from asgrad._base.migrations.fingerprints import from_0_16
from asgrad.training.stored_run import StoredTraining
from compat.command_line import command, get_error

pytest.importorskip("safetensors")
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("no_figures")]

ROWS = np.arange(60)
TABLE = pd.DataFrame({"x": np.sin(ROWS), "site": np.resize(["a", "b", "c=d", "a"], 60)})


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def train(labels):
    TABLE.assign(y=np.resize(labels, 60)).to_csv("t.csv", index=False)
    options = "--workers 2 --split iid --batch-size 4 --on virtual --steps 10"
    command(f"train --data t.csv --label y {options} --out run")


def rewrite(*removed, **changes):
    metadata = read_json(path := Path("run/run.json"))
    write_json(path, {k: v for k, v in metadata.items() if k not in removed} | changes)


def read_files():
    return {path: path.read_bytes() for path in Path().rglob("*") if path.is_file()}


@pytest.mark.parametrize("labels", [[-1, 1, 1], [0, 1, 1], [2, 7, 7], ["no", "yes", "maybe"]])
def test_model_predicts_from_its_stored_preprocessing(labels):
    train(labels)
    expected = ag.TrainedModel.load("run")
    rewrite("predictor")
    Path("t.csv").unlink()
    model = ag.TrainedModel.load("run")
    assert model.classes.tolist() == sorted(set(labels))
    np.testing.assert_array_equal(model.predict_proba(TABLE), expected.predict_proba(TABLE))


def test_numeric_classes_of_a_softmax_need_the_unchanged_table(error_line):
    train([3, 5, 8])
    rewrite("predictor")
    assert ag.TrainedModel.load("run").classes.tolist() == [3, 5, 8]
    TABLE.assign(y=np.resize([5, 3, 8], 60)).to_csv("t.csv", index=False)
    assert "t.csv has changed" in error_line(lambda: ag.TrainedModel.load("run"))


def test_only_a_run_of_an_earlier_release_has_a_tolerance(error_line):
    def compare(factor):
        run = StoredTraining.load("run")
        changed = replace(run, model=run.model * factor)
        return changed.compare_with_replay(run.config.build_problem())

    train([0, 1, 1])
    assert "differs from the replay" in error_line(lambda: compare(1 + 1e-12))
    rewrite(first_release="0.16.0")
    assert compare(1).tolerance == 0
    assert compare(1 + 1e-12).tolerance == 1e-9
    assert "began with asgrad 0.16.0" in error_line(lambda: compare(1 + 1e-8))


def test_rejected_resumption_changes_no_file():
    train([0, 1, 1])
    for name in ("run.json", "metrics.parquet", "model.safetensors"):
        Path("run", name).unlink()
    Path("run").rename("run-unfinished")
    TABLE.assign(y=np.resize([1, 0, 1], 60)).to_csv("t.csv", index=False)
    before = read_files()
    assert "other data" in get_error("train --resume run --steps 20")
    assert read_files() == before


def test_fingerprint_loses_what_cannot_be_compared():
    quadratic = {"class": "Quadratic", "data": "sha256:a"}
    assert from_0_16(quadratic | {"data as released": "sha256:b"}) == quadratic
    assert from_0_16(quadratic) == {"class": "Quadratic"}  # release 0.1b rounded its matrix
