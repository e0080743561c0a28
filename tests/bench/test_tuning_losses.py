"""The measure behind the published losses of the search."""

from __future__ import annotations

import importlib
from pathlib import Path

import pytest

import asgrad as ag
from asgrad.experiments.comparison.tuning.halving import Candidate

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("goal", [{"target": 1e-3}, {}], ids=["time", "final"])
def test_half_the_progress_per_step_is_a_loss_of_two(monkeypatch, goal):
    """On x²/2, a step multiplies the error by 1 − γ, and 1 − 0.19 is (1 − 0.1)²."""
    monkeypatch.syspath_prepend(Path(__file__).parents[2])
    bench = importlib.import_module("bench.tuning_losses.__main__")
    problem = ag.problems.Quadratic([1.0], n_workers=2, x0=[8.0])
    setting = {"problem": problem, "times": "fixed", "methods": ["sync"], "metric": "loss"}
    setting |= {"until_time": 80, "evaluations": 80, "tune_momentum": False}
    runs = bench.Runs(setting | goal)
    loss = bench.compute_loss(runs, Candidate((), 0.1), Candidate((), 0.19))
    assert loss == pytest.approx(2, rel=0.03)
