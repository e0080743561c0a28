"""Tests of the default split of the commands that have one split."""

from __future__ import annotations

import shlex
from pathlib import Path

import numpy as np
import pytest

import asgrad as ag
from asgrad._runs.config import TrainConfig
from cli.helpers import get_json

TABLE = "--data table.csv --label y"
TRAIN = "train --on virtual --times fixed:1,1000 --batch-size 0 --lr 0.1 --steps 20"
ADVISE = "advise --times fixed:1,2 --lr 0.3 --no-tune-momentum --target 0.6 --metric loss"

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def table(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    rows = (f"{'ab'[i % 2]},{i * 7 % 11 / 3},{int(i * 7 % 11 + i % 5 > 7)}\n" for i in range(160))
    Path("table.csv").write_text("site,x,y\n" + "".join(rows))


def run(command: str) -> dict:
    return get_json(*shlex.split(command))


def test_one_fast_worker_sees_both_classes_by_default():
    """The second worker never delivers, so sorted rows would teach a single class."""
    labels = np.loadtxt("table.csv", delimiter=",", skiprows=1, usecols=2)
    accuracy = {}
    for name, option in {"default": "", "sorted": "--split label"}.items():
        run(f"{TRAIN} {TABLE} {option} --out {name}")
        accuracy[name] = np.mean(ag.TrainedModel.load(name).predict("table.csv") == labels)
    assert accuracy["sorted"] < 0.6
    assert accuracy["default"] > 0.8


@pytest.mark.parametrize(
    ("options", "split"),
    [({}, "shuffled"), ({"data": "table.csv", "label": "y", "owner": "site"}, "owner")],
)
def test_default_follows_the_owners(options, split):
    assert TrainConfig.read(None, options).split == split


@pytest.mark.parametrize(("problem", "split"), [("auto", "label"), ("tridiagonal", "shuffled")])
def test_stored_configuration_keeps_a_split_that_applies(problem, split):
    Path("old.toml").write_text(f'problem = "{problem}"\nsplit = "label"\nformat_version = 15')
    assert TrainConfig.read(Path("old.toml"), {}).split == split


@pytest.mark.parametrize("option", ["", "--split label", "--owner site --split iid"])
def test_advised_command_has_the_split_of_the_advice(option):
    advice = run(f"{ADVISE} {TABLE} {option}")
    trained = get_json(*shlex.split(advice["train_command"])[1:])
    assert trained["settings"] == advice["settings"]
