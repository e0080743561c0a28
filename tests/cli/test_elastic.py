"""Tests of `asgrad elastic`."""

from __future__ import annotations

import numpy as np
import pytest

import asgrad as ag
from asgrad._runs.config import ProblemConfig
from asgrad.errors import DivergedError
from cli.helpers import asgrad

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("error", [DivergedError("it diverged."), KeyboardInterrupt()])
def test_failed_rule_keeps_other_results(error, monkeypatch):
    original = ag.elastic.schedule

    def fail_one_rule(problem, stepsize, rule, **options):
        if rule.beta == 0:
            raise error
        return original(problem, stepsize, rule, **options)

    monkeypatch.setattr("asgrad.training.elastic.schedule", fail_one_rule)
    rules = "norm-bounded:beta=1 norm-bounded:beta=0"
    result = asgrad("elastic", "--rules", rules, "--problem", "tridiagonal", "--steps", "2")
    lines = result.stdout.splitlines()
    assert lines[3].startswith("norm-bounded:beta=1")
    if result.returncode == 130:
        assert isinstance(error, KeyboardInterrupt)
    else:
        assert lines[-1] == "norm-bounded:beta=0.0: it diverged."


def test_single_rule_prints_bound():
    result = asgrad(
        "elastic", "--rules", "norm-bounded", "--problem", "tridiagonal", "--steps", "5"
    )
    assert "derived bound: τ M" in result.stdout
    assert "views: (L γ B)²" in result.stdout


def test_saved_run_is_shown_and_certified(tmp_path):
    out, options = str(tmp_path / "rounds"), ("--problem", "tridiagonal", "--workers", "3")
    created = asgrad("elastic", *options, "--steps", "20", "--out", out).stdout.splitlines()
    assert asgrad("show", out).stdout.splitlines() == created[1:-1]
    problem = ProblemConfig.read(None, {"problem": "tridiagonal", "workers": 3}).build_problem()
    layers = ag.elastic.Layers(None, 1.0, 2.0, 3.0)
    run = ag.elastic.schedule(problem, 0.1, "variance-bounded", layers=layers, steps=20)
    output = asgrad("certify", out).stdout
    assert output.count("derived bound") == 4
    assert f"= {np.mean(run.gradient_norm[:-1] ** 2):.4g} over 20 of 20 steps" in output
    assert run.gradient_norm[-1] == pytest.approx(np.linalg.norm(problem.full_gradient(run.model)))
    output = asgrad("certify", out, "--method", "variance-bounded", "--constants", "smoothness=2")
    known = ag.theory.estimate_constants(problem).replace(smoothness=2.0)
    assert output.stdout.endswith(f"{run.consistency}\nbound: {run.guarantee(problem, known)}\n")
    assert output.stdout.count("derived bound") == 1
    for arguments, expected in {
        ("elastic", *options, "--out", out): "elastic scheduling run; choose another name",
        ("certify", out, "--method", "norm-bounded:beta=0.3"): "must be a rule of",
        ("certify", out, "--stepsize", "0.2"): "the run's stepsize, 0.1",
        ("certify", out, "--problem", "softmax"): "stores its problem",
        ("replay", out): "which have no trace",
        ("report", out): "which have no trace",
    }.items():
        result = asgrad(*arguments)
        assert (result.returncode, expected in result.stderr) == (2, True), result.stderr
    asgrad("elastic", *options, "--steps", "20", "--stepsize", "0.2", "--out", f"{out}-2")
    (tmp_path / "rounds-2" / "rounds.parquet").replace(tmp_path / "rounds" / "rounds.parquet")
    assert "rounds.parquet and run.json belong to different runs" in asgrad("show", out).stderr
