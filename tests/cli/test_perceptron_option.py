"""``--problem perceptron``."""

from __future__ import annotations

import subprocess
import sys

import pytest
from safetensors.numpy import load_file

import asgrad as ag
from asgrad._runs.problem_config import ProblemConfig

PLUGIN = """
import asgrad as ag

class Mine(ag.Problem):
    name = "perceptron"
    dim = 7
    n_workers = 2

    def gradient(self, x, worker, draw, rng):
        return x - 1

    def full_gradient(self, x):
        return x - 1

    def loss(self, x):
        return ((x - 1) ** 2).sum() / 2
"""


def run_without_torch(folder, command):
    (folder / "torch.py").write_text("raise ImportError('torch')")
    arguments = [sys.executable, "-m", "asgrad", *command.split()]
    result = subprocess.run(arguments, cwd=folder, capture_output=True, encoding="utf-8")
    assert result.returncode == 0, result.stderr
    return result.stdout


@pytest.mark.slow
def test_compares_trains_and_verifies_without_pytorch(tmp_path):
    options = "--problem perceptron --hidden 8,4 --split iid --until-time 30"
    output = run_without_torch(tmp_path, f"compare {options} --methods pure --seeds 1")
    assert "Perceptron on digits" in output
    run_without_torch(tmp_path, f"train {options} --on virtual --lr 0.1 --out run")
    run_without_torch(tmp_path, "verify run")
    assert count_parameters(tmp_path / "run") == 65 * 8 + 9 * 4 + 5 * 10


def count_parameters(folder):
    return sum(array.size for array in load_file(folder / "model.safetensors").values())


@pytest.mark.slow
def test_plugin_of_that_name_wins(tmp_path):
    (tmp_path / "mine.py").write_text(PLUGIN)
    command = "train --problem perceptron --workers 2 --steps 3 --lr 0.1 --out run"
    run_without_torch(tmp_path, f"--with mine.py {command}")
    assert count_parameters(tmp_path / "run") == 7


@pytest.mark.parametrize(
    "options",
    [
        {"hidden": 8, "problem": "softmax"},
        {"device": "cuda", "problem": "perceptron"},
        {"strength": 1.0, "problem": "perceptron"},
        {"evaluation_rows": 5, "problem": "perceptron", "gradient_norm": True},
    ],
)
def test_option_without_effect_is_refused(options):
    with pytest.raises(ag.AsgradError, match=f"{next(iter(options))}: does not apply"):
        ProblemConfig.read(None, options)
