"""Tests of `asgrad compare`."""

from __future__ import annotations

import os
import tomllib

import pandas as pd
import pytest

from asgrad.experiments.comparison.config import CompareConfig
from cli.helpers import SMALL, asgrad, get_error, get_json

pytestmark = pytest.mark.slow


@pytest.mark.long
@pytest.mark.parametrize("first", [[], ["--stepsizes", "0.05,0.2"]], ids=["default", "given"])
def test_resumed_config_repeats_run(first, tmp_path):
    """Methods, seeds and stepsizes come from three commands."""
    folder, again = tmp_path / "run", tmp_path / "again"
    options = ["--workers", "3", "--until-time", "30", "--batch-size", "8", "--evaluations", "4"]
    grown = ["--seeds", "1", "--max-grid-extensions", "0", "--split", "label", *first]
    grown += ["--protocol", "grid"]
    asgrad("compare", *options, *grown, "--methods", "sync", "--out", str(folder))
    add = ["compare", "--resume", str(folder)]
    asgrad(*add, "--methods", "pure:wait=2+mishchenko", "--stepsizes", "0.031,0.2")
    result = asgrad(*add, "--seeds", "2", "--stepsizes", "0.4")
    repeated = asgrad("compare", str(folder / "config.toml"), "--out", str(again))
    assert repeated.stdout == result.stdout.replace(str(folder), str(again))
    for name in ("metrics", "results"):
        expected, actual = (pd.read_parquet(path / f"{name}.parquet") for path in (folder, again))
        pd.testing.assert_frame_equal(expected, actual)
    n_stepsizes = len({0.031, 0.05, 0.2, 0.4}) if first else 8 + len({0.031, 0.2, 0.4})
    assert expected.groupby(["method", "seed"]).size().to_list() == [n_stepsizes] * 4


def test_stored_config_repeats_run(comparison, tmp_path):
    config = tomllib.loads((comparison / "config.toml").read_text())
    assert config["methods"] == ["sync", "pure+mishchenko", "ace"]
    again = tmp_path / "again"
    result = asgrad("compare", str(comparison / "config.toml"), "--out", str(again))
    assert result.returncode == 0, result.stderr
    pd.testing.assert_frame_equal(
        pd.read_parquet(comparison / "results.parquet"), pd.read_parquet(again / "results.parquet")
    )


def test_options_override_the_preset(tmp_path):
    folder = tmp_path / "run"
    result = asgrad(
        "compare", "--preset", "first-run", *SMALL, "--methods", "sync", "--out", folder
    )
    assert result.returncode == 0, result.stderr
    config = tomllib.loads((folder / "config.toml").read_text())
    assert (config["workers"], config["until_time"], config["methods"]) == (3, 60, ["sync"])
    assert (config["batch"], config["best"], config["target"]) == (2, "loss", [0.8])
    assert config["protocol"] != "grid"  # that of configurations stored by early releases
    assert "--preset" not in result.stdout


def test_preset_errors(comparison):
    assert "first-run" in get_error("compare", "--preset", "first")
    preset = ["compare", "--preset", "first-run"]
    assert "remove one" in get_error(*preset, comparison / "config.toml")
    assert "remove --preset" in get_error(*preset, "--resume", comparison)


def test_bare_command_mentions_the_preset(monkeypatch, tmp_path):
    small = CompareConfig(workers=2, methods=["sync"], stepsizes=[0.1], seeds=1, until_time=4.0)
    monkeypatch.setattr(CompareConfig, "read", lambda path, options: small)
    assert "asgrad compare --preset first-run" in asgrad("compare", cwd=tmp_path).stdout


def test_json_has_the_verdict_and_null_for_an_unbounded_end(tmp_path):
    """Sync takes no step in 20 s, because its slow worker needs 50 s."""
    options = ["--problem", "tridiagonal", "--dim", "2", "--noise", "0", "--workers", "2"]
    options += ["--times", "fixed:1/50", "--until-time", "20", "--target", "0.1", "--lr", "1"]
    folder = tmp_path / "run"
    output = get_json(
        "compare", *options, "--methods", "sync,pure", "--seeds", "6", "--out", folder
    )
    (scenario,) = output["scenarios"]
    assert (scenario["winner"], scenario["unbeaten"]) == ("pure", ["pure"])
    pure, sync = scenario["results"]
    ratio = 20 / pure["time_to_target"][0]
    assert (pure["speedup"], pure["speedup_bound"]) == (ratio, "at least")
    assert (pure["speedup_interval"], pure["verdict"]) == ([ratio, None], "faster")
    assert (pure["reached"], sync["reached"], pure["parameter"]) == (6, 0, None)
    assert (pure["n_seeds"], pure["miss"], pure["same_as"]) == (6, None, None)
    assert (sync["miss"], pure["equal_within"]) == ("too slow", None)
    assert get_json("show", folder)["scenarios"] == output["scenarios"]


@pytest.mark.long
def test_overwrite_keeps_user_files(tmp_path):
    """Including files that cannot be copied."""
    folder = tmp_path / "run"
    arguments = ["compare", *SMALL, "--methods", "sync", "--out", str(folder)]
    assert asgrad(*arguments).returncode == 0
    os.mkfifo(folder / "pipe")
    (folder / "notes.txt").write_text("mine")
    assert "holds a finished comparison" in get_error(*arguments)
    result = asgrad(*arguments, "--overwrite")
    assert result.returncode == 0, result.stderr
    assert (folder / "notes.txt").read_text() == "mine"
    assert (folder / "pipe").is_fifo()
    assert [path.name for path in tmp_path.iterdir()] == ["run"]


def test_parameter_list_expands_to_methods(tmp_path):
    folder = tmp_path / "run"
    result = asgrad("compare", *SMALL, "--problem", "tridiagonal", "--dim", "8", "--methods",
                  "pure:wait=1|2 + clip sync", "--out", str(folder))  # fmt: skip
    assert result.returncode == 0, result.stderr
    config = tomllib.loads((folder / "config.toml").read_text())
    assert config["methods"] == ["pure+clip", "pure:wait=2+clip", "sync"]
    assert config["dim"] == 8
    text = get_error("train", "--method", "pure:wait=1|2", cwd=tmp_path)
    assert "'pure:wait=1|2' expands to 2 recipes; pass only one" in text
    assert [path.name for path in tmp_path.iterdir()] == ["run"]


def test_libsvm_file(tmp_path):
    rows = [f"{1 if i % 2 else -1} {1 + i % 3}:1 {4 + i % 2}:{0.5 + i / 40}" for i in range(40)]
    path = tmp_path / "small.svm"
    path.write_text("\n".join(rows) + "\n")
    result = asgrad("compare", *SMALL, "--data", str(path), "--methods", "pure", "--split",
                  "shuffled", "--batch-size", "0", "--out", str(tmp_path / "run"))  # fmt: skip
    assert result.returncode == 0, result.stderr
    assert "Logistic on small" in result.stdout


@pytest.mark.filterwarnings("ignore::ResourceWarning")  # as outside pytest
def test_ctrl_c_keeps_partial_results(tmp_path):
    folder, pieces = tmp_path / "run", tmp_path / "run-unfinished" / "pieces"
    result = asgrad("compare", "--methods", "reshuffling pure", "--until-time", "20000", "--seeds",
                  "5", "--out", str(folder),
                  ctrl_c_once=lambda: any(pieces.glob("*.parquet")))  # fmt: skip
    stderr = result.stderr
    assert result.returncode == 130, stderr
    assert "interrupted" in stderr
    assert len(stderr.splitlines()) == 1, stderr
    assert f"--resume {folder}" in stderr
    assert [path.name for path in tmp_path.iterdir()] == ["run-unfinished"]
    assert "resume it with: asgrad compare --resume" in get_error("show", str(folder))
