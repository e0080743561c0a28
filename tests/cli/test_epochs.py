"""Tests of --epochs. The digits dataset has 1797 samples."""

import math
import tomllib

import pytest

from cli.helpers import asgrad, get_error, get_json

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("options", "samples_per_step"),
    [
        ("--method pure --on virtual", 30),
        ("--method pure --on memory", 30),
        ("--method sync", 3 * 30),
        ("--method sync --on virtual --split shared", 3 * 30),
        ("--method d-psgd:ring", 3 * 30),
        ("--method pure+accumulation:n=4 --on virtual --times linear+links:bandwidth=1e6", 4 * 30),
        ("--method pure --on virtual --batch-size 0", 599),
    ],
)
def test_train_converts_epochs_to_steps(options, samples_per_step, tmp_path):
    arguments = "--workers 3 --batch-size 30 --epochs 2 --evaluate-every 0", options
    output = get_json("train", *" ".join(arguments).split(), cwd=tmp_path)
    assert output["steps"] == math.ceil(2 * 1797 / samples_per_step)


def test_epochs_of_network_exclude_test_set(tmp_path):
    pytest.importorskip("torch")
    options = "--problem mlp --workers 2 --lr 0.1 --batch-size 100 --test 0.25 --epochs 1"
    assert get_json("train", *options.split(), cwd=tmp_path)["steps"] == 14  # 1348 samples


def test_epochs_replace_limits_of_file_and_resumed_run(tmp_path):
    (tmp_path / "a.toml").write_text("on = 'virtual'\nuntil_time = 1.0\nworkers = 3\nbatch = 599\n")
    assert get_json("train", "a.toml", "--epochs", "2", cwd=tmp_path)["steps"] == 6
    assert get_json("train", "--resume", "runs/train", "--epochs", "3", cwd=tmp_path)["steps"] == 9


def test_compare_converts_epochs_to_time(tmp_path):
    """Four epochs are 12 gradients. Workers of 1, 1 and 2 s have computed 10 at 4 s, 12 at 5 s."""
    options = "--times fixed:1,1,2 --batch-size 0 --split iid --methods sync --seeds 1 --lr 0.1"
    result = asgrad("compare", *options.split(), "--epochs", "4", "--out", tmp_path / "run")
    assert result.returncode == 0, result.stderr
    assert tomllib.loads((tmp_path / "run/config.toml").read_text())["until_time"] == 5.0


def test_elastic_converts_epochs_to_steps():
    options = "--workers 3 --batch-size 100 --epochs 1 --rules variance-bounded"
    assert get_json("elastic", *options.split())["steps"] == 6


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("train --epochs 1 --steps 5", "--epochs and --steps set the same limit"),
        ("elastic --epochs 1 --steps 5", "--epochs and --steps set the same limit"),
        ("compare --epochs 1 --until-time 5", "--epochs and --until-time set the same limit"),
        ("train --epochs 0", "--epochs must be finite and > 0, got 0"),
        ("train --epochs 1e300", "--epochs is too large"),
        ("train --epochs 1 --problem tridiagonal", "--epochs needs a problem with a dataset"),
    ],
)
def test_invalid_epochs(line, expected, tmp_path):
    assert expected in get_error(*line.split(), cwd=tmp_path)
