"""A large `TorchProblem` on a fake Ray: in-place steps, and models sent through the slots."""

from __future__ import annotations

import os
import sys

import numpy as np
import pytest

sys.path.insert(0, os.path.dirname(__file__))
from fake_ray import FakeRay

import asgrad as ag

torch = pytest.importorskip("torch")

from asgrad.problems.torch import TorchProblem  # noqa: E402

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def problem():
    """A problem with 4.5 million parameters."""
    torch.manual_seed(0)
    module = torch.nn.Sequential(torch.nn.Embedding(1500, 1500), torch.nn.Linear(1500, 1500))
    data = torch.arange(16), torch.arange(16) % 3
    return TorchProblem(module, torch.nn.functional.cross_entropy, data, n_workers=2, batch=4)


@pytest.mark.slow
@pytest.mark.parametrize("recipe", ["pure+adam", "random", "rennala:batch=2"])
def test_resumed_run_matches_replay(recipe, problem, tmp_path, monkeypatch):
    """`random` and `rennala` queue jobs at busy workers, whose models must outlast a step."""
    monkeypatch.setitem(sys.modules, "ray", fake := FakeRay())
    checkpoints = ag.Checkpoints(tmp_path)
    for steps in (4, 10):
        run = ag.train(
            problem, recipe, 0.01, workers=ag.Ray(), steps=steps, checkpoints=checkpoints,
            resume=checkpoints.has_checkpoint,
        )  # fmt: skip
    assert not run.failures
    replayed = ag.replay(run.trace, problem, 0.01, evaluations=0)
    np.testing.assert_array_equal(replayed.models[:, 0], run.model)
    if recipe == "pure+adam" and sys.platform == "linux":
        assert fake.n_puts == 2 * 3  # per run: two parts of the problem and its weights, no model
