"""``--problem perceptron``."""

from __future__ import annotations

import subprocess
import sys

import pytest
from safetensors.numpy import load_file

import asgrad as ag
from asgrad._runs.problem_config import ProblemConfig
from asgrad.cli.load_recording import check_same_problem
from asgrad.problems.fingerprint import difference, fingerprint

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


def run_without_torch(folder, line):
    (folder / "torch.py").write_text("raise ImportError('torch')")
    arguments = [sys.executable, "-m", "asgrad", *line.split()]
    result = subprocess.run(arguments, cwd=folder, capture_output=True, encoding="utf-8")
    assert result.returncode == 0, result.stderr
    return result.stdout


@pytest.mark.long
def test_compares_trains_and_verifies_without_pytorch(tmp_path):
    options = "--problem perceptron --hidden 8,4 --split iid --until-time 30"
    output = run_without_torch(tmp_path, f"compare {options} --methods pure --seeds 1")
    assert "64-8-4-10" in output
    run_without_torch(tmp_path, f"train {options} --on virtual --lr 0.1 --out run")
    run_without_torch(tmp_path, "verify run")
    assert count_parameters(tmp_path / "run") == 65 * 8 + 9 * 4 + 5 * 10


def count_parameters(folder):
    return sum(array.size for array in load_file(folder / "model.safetensors").values())


@pytest.mark.slow
def test_plugin_of_that_name_is_rejected(tmp_path):
    (tmp_path / "mine.py").write_text(PLUGIN)
    line = "train --problem perceptron --workers 2 --steps 3 --lr 0.1 --out run"
    with pytest.raises(AssertionError, match="'perceptron' is already in use"):
        run_without_torch(tmp_path, f"--with mine.py {line}")


def test_builtin_network_needs_no_unused_plugin(tmp_path, monkeypatch):
    monkeypatch.setattr("asgrad._base.plugins._MISSING", [])
    path = tmp_path / "config.toml"
    path.write_text('problem = "perceptron"\nhidden = [3]\nfused = false\nwith."mine.py" = "0"')
    assert ProblemConfig.read(path, {}).build_problem().dim == 65 * 3 + 4 * 10


@pytest.mark.parametrize(
    "options",
    [
        {"hidden": 8, "problem": "softmax"},
        {"fused": False, "problem": "softmax"},
        {"device": "cuda", "problem": "perceptron"},
        {"strength": 1.0, "problem": "perceptron"},
    ],
)
def test_option_without_effect_is_refused(options):
    with pytest.raises(ag.AsgradError, match=f"{next(iter(options))}: does not apply"):
        ProblemConfig.read(None, options)


def test_gradient_norm_changes_the_evaluation_but_not_the_data():
    options = {"problem": "perceptron", "evaluation_rows": 5}
    stored = fingerprint(ProblemConfig.read(None, options).build_problem())
    problem = ProblemConfig.read(None, options | {"gradient_norm": True}).build_problem()
    assert difference(stored, fingerprint(problem)) == "gradient_norm = False, this one has True"
    check_same_problem("certify", "run", stored, problem)
