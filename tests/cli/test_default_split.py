"""Tests of the note that the default split sorts a user's own data by label."""

from __future__ import annotations

import shlex
from pathlib import Path

import pytest

from cli.helpers import asgrad, get_json

TABLE = "--data table.csv --label y"
TRAIN = "train --on virtual --times fixed:1,2 --steps 4 --out run"
ADVISE = "advise --times fixed:1,2 --lr 0.3 --no-tune-momentum --target 0.6 --metric loss"

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def table(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    rows = (f"{'ab'[i % 2]},{i * 7 % 11 / 3},{int(i * 7 % 11 + i % 5 > 6)}\n" for i in range(160))
    Path("table.csv").write_text("site,x,y\n" + "".join(rows))


def find_notes(result: dict) -> list[str]:
    return [note for note in result["notes"] if "--split iid" in note]


def run(command: str) -> list[str]:
    return find_notes(get_json(*shlex.split(command)))


def test_train_prints_the_note_once_and_records_it():
    (note,) = run(f"{TRAIN} {TABLE}")
    assert note.startswith("without --split, the rows are sorted by label")
    assert asgrad(*f"{TRAIN}2 {TABLE}".split()).stdout.count(f"note: {note}\n") == 1
    assert "--split" not in asgrad(*f"{TRAIN}3 {TABLE} --quiet".split()).stdout


def test_configuration_without_a_split_gets_the_note():
    Path("mine.toml").write_text('data = "table.csv"\nlabel = "y"')
    assert len(run(f"{TRAIN} mine.toml")) == 1


@pytest.mark.parametrize(
    "options",
    [
        "--data breast-cancer",
        "--problem tridiagonal --dim 3",
        f"{TABLE} --owner site",
        f"{TABLE} --split label",
        f"{TABLE} --split iid",
        f"{TABLE} --times fixed --workers 1",
    ],
)
def test_train_is_silent(options):
    assert not run(f"{TRAIN} {options}")


def test_stored_training_run_is_silent():
    assert run(f"{TRAIN} {TABLE}")
    assert not run("train --resume run --steps 8")
    assert not run("train run/config.toml --out again")


@pytest.mark.parametrize(
    ("option", "split"), [("", "label"), ("--split label", "label"), ("--split iid", "iid")]
)
def test_advised_command_names_the_split_of_the_advice(option, split):
    advice = get_json(*f"{ADVISE} {TABLE} {option}".split())
    assert len(find_notes(advice)) == (not option)
    assert f" --split {split} " in advice["train_command"]
    trained = get_json(*shlex.split(advice["train_command"])[1:])
    assert trained["settings"] == advice["settings"]
    assert not find_notes(trained)


SWEEP = "sweep --methods sync --stepsizes 0.1 --seeds 1 --steps 4 --metric loss --out run"


def test_only_a_new_sweep_gets_the_note():
    (note,) = run(f"{SWEEP} {TABLE} --vary workers=2,3")
    assert note.startswith("without --split, there are two scenarios. In the second, the rows")
    assert not run("sweep --resume run --vary workers=4")
    assert not run("sweep run/config.toml --out again")


@pytest.mark.parametrize(
    "options",
    [
        "--data breast-cancer --vary batch-size=4",
        f"{TABLE} --owner site --vary batch-size=4",
        f"{TABLE} --split label --vary batch-size=4",
        f"{TABLE} --vary split=iid,label",
        f"{TABLE} --vary alpha=10",
    ],
)
def test_sweep_is_silent(options):
    assert not run(f"{SWEEP} --workers 2 {options}")
