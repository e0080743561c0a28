"""PyTorch modules whose parameters threads share."""

from __future__ import annotations

import threading
import warnings
from typing import ClassVar

import numpy as np
import pytest

import asgrad as ag
from asgrad.memory.team import Limits, Team
from asgrad.numerics.replay import rules_of

torch = pytest.importorskip("torch")

from asgrad.problems.torch import TorchProblem  # noqa: E402


def module_on_digits(seed: int) -> ag.Problem:
    """A small network for random rows."""
    torch.manual_seed(seed)
    module = torch.nn.Sequential(torch.nn.Linear(6, 8), torch.nn.Tanh(), torch.nn.Linear(8, 3))
    rng = np.random.default_rng(seed)
    rows = rng.standard_normal((200, 6)).astype(np.float32)
    data = torch.tensor(rows), torch.tensor(rows[:, :3].argmax(axis=1))
    loss = torch.nn.functional.cross_entropy
    return TorchProblem(module, loss, data, n_workers=2, batch=8)


@pytest.mark.parametrize("scheme", ["leashed", "locked", "hogwild"])
def test_threads_train_a_module(scheme):
    """It learns, and where threads read whole models the run replays bit for bit."""
    problem = module_on_digits(0)
    run = ag.train(problem, "pure", 0.2, workers=ag.SharedMemory(scheme=scheme), steps=600)
    assert run.model.dtype == np.float32
    assert run.loss[-1] < 0.6 * run.loss[0]
    if scheme != "hogwild":
        again = ag.replay(run.trace, problem, 0.2, evaluations=0)
        np.testing.assert_array_equal(again.models[:, 0], run.model)


class Spy(torch.nn.Linear):
    """Tells where its weights lie; may clip them, of which there is no need at the start."""

    seen: ClassVar[set[int]] = set()
    limit = None

    def forward(self, rows):
        if self.limit and torch.is_grad_enabled():
            self.weight.data.clamp_(-self.limit, self.limit)
        if threading.current_thread().name == "asgrad-memory":
            self.seen.add(self.weight.data_ptr())
        return super().forward(rows)


def team_of(module: torch.nn.Module, scheme: str) -> Team:
    """Return the two threads of a run that has ended; its weights grow to 3."""
    rows = torch.randn(64, 7, generator=torch.Generator().manual_seed(0))
    data = rows, 3 * rows.sum(dim=1, keepdim=True)
    problem = TorchProblem(module, torch.nn.MSELoss(), data, n_workers=2, batch=8)
    parts, workers = ag.recipes.Parts(), ag.SharedMemory(scheme=scheme)
    team = Team(
        problem, workers, parts, rules_of(parts, {}, problem), problem.x0, 0.05, 0, Limits(99)
    )
    Spy.seen.clear()
    team.start()
    team.ended.wait(60)
    team.stop()
    assert team.error is None
    return team


@pytest.mark.parametrize("scheme", ["leashed", "hogwild", "downpour"])
def test_the_modules_of_threads_lie_on_the_shared_memory(scheme):
    """At its beginnings of cache lines, though a model is 7 numbers."""
    models = team_of(Spy(7, 1, bias=False), scheme).shared.models
    assert Spy.seen
    assert Spy.seen <= {place.ctypes.data for place in models}
    assert not any(address % 64 for address in Spy.seen)


def test_a_module_that_may_write_to_its_parameters_takes_copies():
    """Else it would change what was published, and others are reading."""
    module = Spy(7, 1, bias=False)
    module.limit = 1.0
    team = team_of(module, "leashed")
    assert Spy.seen
    assert not Spy.seen & {place.ctypes.data for place in team.shared.models}
    assert team.look()[1].max() > 2


def test_blocks_that_see_the_rows_of_one_thread_are_warned_of():
    workers = ag.SharedMemory(scheme="passm")
    for problem in (module_on_digits(0), ag.problems.Softmax("digits", n_workers=2)):
        with pytest.warns(ag.errors.AsgradWarning, match="give all the same: split='shared'"):
            ag.train(problem, "pure", 0.01, workers=workers, steps=2)
    problem = ag.problems.Softmax("digits", n_workers=2, split="shared")
    with warnings.catch_warnings(record=True) as said:
        warnings.simplefilter("always")
        ag.train(problem, "pure", 0.01, workers=workers, steps=2)
    assert not said
