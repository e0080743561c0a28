"""PyTorch modules whose parameters threads share."""

from __future__ import annotations

import threading
import warnings
from typing import ClassVar

import numpy as np
import pytest

import asgrad as ag
from asgrad.engine.replay.replay import make_kernel_parameters
from asgrad.training.shared_memory.thread_pool import ThreadLimits, SharedMemoryPool

torch = pytest.importorskip("torch")

from torch.utils.checkpoint import checkpoint  # noqa: E402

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
    """Tells where its weights lie."""

    seen: ClassVar[set[int]] = set()

    def forward(self, rows):
        if threading.current_thread().name == "asgrad-memory":
            self.seen.add(self.weight.data_ptr())
        return super().forward(rows)


class Viewing(torch.nn.Linear):
    """Keeps a view of its weights."""

    kept = None

    def forward(self, rows):
        if self.kept is None or self.kept[0] is not self.weight:
            self.kept = self.weight, self.weight.detach().t()
        return super().forward(rows) + 0.1 * rows @ self.kept[1]


class Clipping(torch.nn.Linear):
    """Clips its weights once there is need, in their place or in another."""

    in_place = True

    def forward(self, rows):
        if self.weight.abs().max() > 1:
            if self.in_place:
                self.weight.data.clamp_(-1, 1)
            else:
                self.weight.data = self.weight.data.clamp(-1, 1)
        return super().forward(rows)


def growing(module: torch.nn.Module) -> ag.Problem:
    """Seven weights grow to 3."""
    rows = torch.randn(64, 7, generator=torch.Generator().manual_seed(0))
    data = rows, 3 * rows.sum(dim=1, keepdim=True)
    return TorchProblem(module, torch.nn.MSELoss(), data, n_workers=2, batch=8)


def team_of(module: torch.nn.Module, scheme: str) -> SharedMemoryPool:
    """Return the two threads of a run that has ended."""
    problem = growing(module)
    parts, workers = ag.recipes.Parts(), ag.SharedMemory(scheme=scheme)
    team = SharedMemoryPool(
        problem, workers, parts, make_kernel_parameters(parts, {}, problem), problem.x0, 0.05, 0, ThreadLimits(99)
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


def test_a_module_that_keeps_views_of_its_parameters_takes_copies():
    """Which would stay with the first vector that was published."""
    problem = growing(Viewing(7, 1, bias=False))
    run = ag.train(problem, "pure", 0.05, workers=ag.SharedMemory(), steps=40, evaluate_every=None)
    again = ag.replay(run.trace, problem, 0.05, evaluations=0)
    np.testing.assert_array_equal(again.models[:, 0], run.model)


@pytest.mark.parametrize("in_place", [True, False])
def test_a_module_that_changes_what_is_shared_is_refused_when_it_does(in_place, refused):
    module = Clipping(7, 1, bias=False)
    module.in_place = in_place
    options = {"workers": ag.SharedMemory(), "steps": 99, "evaluate_every": None}
    text = refused(lambda: ag.train(growing(module), "pure", 0.05, **options))
    assert "must leave its parameters alone, got one that has changed them in the run" in text


class Tempered(torch.nn.Linear):
    """Clips in every call, as CLIP does its temperature."""

    def forward(self, rows):
        self.weight.data.clamp_(-1, 1)
        return super().forward(rows)


def test_a_module_that_always_clips_takes_copies():
    problem = growing(Tempered(7, 1, bias=False))
    run = ag.train(problem, "pure", 0.05, workers=ag.SharedMemory(), steps=40, evaluate_every=None)
    again = ag.replay(run.trace, problem, 0.05, evaluations=0)
    np.testing.assert_array_equal(again.models[:, 0], run.model)


class Again(torch.nn.Sequential):
    """Computes its first layer again in the backward pass, where no graph knows its parameters."""

    def forward(self, rows):
        if not torch.is_grad_enabled():
            return super().forward(rows)
        return self[1](checkpoint(self[0], rows.detach().requires_grad_(), use_reentrant=True))


def test_layers_that_are_computed_again_are_differentiated_whole():
    problem = growing(Again(torch.nn.Linear(7, 2), torch.nn.Linear(2, 1)))
    in_part = problem.for_threads([problem.x0], lambda worker, draw: (0, 16))
    whole = problem.gradient(problem.x0, 0)
    assert whole.all()
    np.testing.assert_array_equal(in_part.gradient(problem.x0, 0)[:16], whole[:16])


def test_a_layer_that_the_trial_has_not_seen_at_work_may_be_such_a_one():
    module = torch.nn.Linear(7, 1)
    module.register_parameter("seldom", torch.nn.Parameter(torch.ones(2)))
    problem = growing(module)
    in_part = problem.for_threads([problem.x0], lambda worker, draw: (0, 7))
    assert in_part.gradient(problem.x0, 0)[7] != 0  # the bias, too


def test_a_partial_gradient_differentiates_its_own_tensors_only():
    """Of 48, 8, 24 and 3 numbers the block has the third and a part of the second."""
    problem = module_on_digits(0)
    in_part = problem.for_threads([problem.x0], lambda worker, draw: (50, 80) if draw else (0, 83))
    whole, part = problem.gradient(problem.x0, 0, 1), in_part.gradient(problem.x0, 0, 1)
    assert whole.all()
    np.testing.assert_array_equal(part, np.concatenate([np.zeros(48), whole[48:80], np.zeros(3)]))
    np.testing.assert_array_equal(in_part.gradient(problem.x0, 0, 0), whole)


@pytest.mark.parametrize("scheme", ["passm", "lpp:groups=1"])
def test_threads_learn_by_partial_gradients(scheme):
    problem, workers = module_on_digits(0), ag.SharedMemory(scheme=scheme, balanced=True)
    run = ag.train(problem, "pure", 0.2, workers=workers, steps=400)
    assert (run.model != problem.x0).all()
    assert run.loss[-1] < 0.7 * run.loss[0]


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
