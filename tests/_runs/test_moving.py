"""Runs that are moved, with or without their input files, and data given as a URL."""

from __future__ import annotations

import shutil
import tomllib
from pathlib import Path

import pytest

from asgrad._base.specs import without_folders
from asgrad._runs.config import TrainConfig
from asgrad._runs.stored_config import to_stored
from asgrad._runs.toml import to_toml
from compat.command_line import command

pytestmark = pytest.mark.slow

pytest.importorskip("safetensors")

INPUTS = "--data data/d.svm --batch-size 4 --times from-table:data/times.csv --steps 6"


@pytest.fixture
def project(tmp_path, monkeypatch) -> Path:
    """The working directory, with a dataset and a table of worker times."""
    data = tmp_path / "old place" / "data"
    data.mkdir(parents=True)
    (data / "d.svm").write_text("".join(f"{i % 2} 1:{i % 7} 2:1\n" for i in range(20)))
    (data / "times.csv").write_text("worker,seconds\n0,1\n1,2\n")
    monkeypatch.chdir(data.parent)
    return data.parent


def test_training_run_moves_with_its_data(project, tmp_path, monkeypatch):
    command(f"train {INPUTS} --on virtual --out runs/r")
    assert tomllib.loads(Path("runs/r/config.toml").read_text())["data"] == "../../data/d.svm"
    monkeypatch.chdir(tmp_path)
    project.rename("new")
    assert "bit for bit" in command("verify new/runs/r")
    command("train --resume new/runs/r --steps 9")
    assert "from step 0 to 9" in command("verify new/runs/r")


def test_run_moves_without_its_data(project, tmp_path):
    command(f"train {INPUTS} --on virtual --out runs/r")
    shutil.move("runs/r", "elsewhere")
    assert "bit for bit" in command("verify elsewhere")
    shutil.rmtree("data")
    assert "steps 6 " in command("show elsewhere")


@pytest.mark.slow
def test_comparison_moves_with_its_data(project, tmp_path, monkeypatch):
    command(f"compare {INPUTS} --methods sync --stepsizes 0.1 --seeds 1 --split label --out c")
    monkeypatch.chdir(tmp_path)
    project.rename("new")
    assert "pure" in command("compare --resume new/c --methods pure")


@pytest.mark.parametrize("key", ["data", "test"])
def test_url_is_not_a_path(tmp_path, key):
    url = f"http://127.0.0.1:1/sets/d.svm#sha256={'0' * 64}"
    (tmp_path / "config.toml").write_text(to_toml(to_stored({key: url}, tmp_path)))
    assert getattr(TrainConfig.read(tmp_path / "config.toml", {}), key) == url


def test_only_folders_are_removed_from_labels():
    assert without_folders('from-table:path="/a b/c,d.csv"') == "from-table:path=c,d.csv"
    assert without_folders("from-run:run=/a/b+links:latency=1") == "from-run:run=b+links:latency=1"
    assert without_folders("fixed:seconds=1/2/5") == "fixed:seconds=1/2/5"


def test_report_does_not_name_the_folder_of_its_author(project):
    command(f"train {INPUTS} --on virtual --out runs/r")
    assert "old place" in Path("runs/r/config.toml").read_text()
    assert "old place" not in Path("runs/r/report.html").read_text("utf-8")
