"""Encoders in training and replay, including user-defined ones."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import pytest

import asgrad as ag
from asgrad._base.catalog import catalogue
from asgrad.kernels import inlined
from asgrad.methods.parts.encoders.base import Encoder
from asgrad.training.workers.computation import Computation

pytestmark = pytest.mark.slow


@inlined
def _mark(parameters, g, worker, draw, key, memory, scratch):
    """g ← 1000 worker + draw + key."""
    for i in range(g.shape[0]):
        for lane in range(g.shape[1]):
            g[i, lane] = 1000 * worker + draw + key


@dataclass(frozen=True)
class Mark(Encoder):
    """Replaces a gradient by a value that identifies the kernel's arguments."""

    blocks: int = 0
    kernel: ClassVar = _mark

    def parameters(self) -> np.ndarray:
        return np.zeros(1)

    def n_blocks(self) -> int:
        return self.blocks


PROBLEM = ag.problems.Tridiagonal(3, n_workers=2)


def test_kernel_receives_worker_draw_and_key():
    out = np.empty((3, 1))
    assert Computation(PROBLEM, "float64", 50, 1, Mark())(np.ones((3, 1)), 7, out)
    np.testing.assert_array_equal(out, 1057.0)


def test_replay_passes_same_arguments():
    """The final model is x_0 − γ Σ (1000 worker + draw + key)."""
    from asgrad.kernels.random import Purpose, stream_key

    trace = ag.simulate(ag.methods.Pure(), ag.times.Fixed([1.0, 1.5]), n_workers=2, steps=3)
    result = ag.replay(trace, PROBLEM, 0.5, recipe=Mark(), x0=np.zeros(3), evaluations=0)
    key = np.float64(stream_key(0, Purpose.GRADIENT))
    # Arrivals at 1 (worker 0), 1.5 (worker 1), 2 (worker 0, draw 1).
    expected = 0.0
    for job_code in (0, 1000, 1):
        expected = expected - 0.5 * np.float64(job_code + key)
    np.testing.assert_allclose(result.models[:, 0], expected, rtol=1e-12)


def test_nonfinite_gradient_rejected_before_encoding():
    """Encoding could hide a non-finite value."""
    out, x = np.empty((3, 1)), np.full((3, 1), np.inf)
    assert not Computation(PROBLEM, "float64", 50, 1, Mark())(x, 7, out)
    assert not np.isfinite(out).all()


@inlined
def _add_up(parameters, g, worker, draw, key, memory, scratch):
    """Set g to the sum of all gradients so far, plus 100 times their count."""
    for i in range(g.shape[0]):
        for lane in range(g.shape[1]):
            memory[0, i, lane] += g[i, lane]
            memory[1, i, lane] += 1
            g[i, lane] = memory[0, i, lane] + 100 * memory[1, i, lane]


@dataclass(frozen=True)
class AddUp(Mark):
    """An encoder with two state blocks, plus a residual with feedback."""

    blocks: int = 2
    feedback: bool = False
    kernel: ClassVar = _add_up


@pytest.mark.parametrize("feedback", [False, True])
def test_user_encoder_may_have_state(feedback):
    """Gradients that Rennala drops also update the state."""
    recipe = ("rennala:batch=2", AddUp(feedback=feedback))
    run = ag.train(PROBLEM, recipe, 1e-3, workers=ag.Virtual("normal"), steps=15)
    again = ag.replay(run.trace, PROBLEM, 1e-3, recipe=recipe)
    np.testing.assert_array_equal(again.models[:, 0], run.model)
    assert (run.trace.jobs.fate == 2).any()


@pytest.mark.parametrize("name", catalogue(ag.encoders))
@pytest.mark.parametrize("dtype", ["float64", "float32"])
def test_run_replays_bitwise(name, dtype):
    problem = ag.problems.Quadratic(np.linspace(0.1, 1, 6), n_workers=3, noise=0.3)
    run = ag.train(problem, f"pure+{name}", 0.3, steps=80, dtype=dtype)
    again = ag.replay(run.trace, problem, 0.3, dtype=dtype, evaluations=0)
    np.testing.assert_array_equal(again.models[:, 0], run.model)
    plain = ag.replay(run.trace, problem, 0.3, dtype=dtype, recipe="pure")
    assert (plain.models[:, 0] != run.model).any()


def test_order_is_clip_momentum_compress():
    """The order in the recipe string does not matter."""
    problem = ag.problems.Quadratic(np.linspace(0.1, 1, 6), n_workers=1, x0="normal")
    recipe = "pure+top-k:k=2,feedback=true+private-momentum:0.5+clip:0.3"
    run = ag.train(problem, recipe, 0.2, steps=20)
    x, m, e = problem.x0, 0.0, 0.0
    for _ in range(20):
        g = problem.gradient(x, 0)
        m = 0.5 * m + g * min(1, 0.3 / np.linalg.norm(g))
        a = m + e
        compressed = np.where(abs(a) >= np.sort(abs(a))[-2], a, 0)
        x, e = x - 0.2 * compressed, a - compressed
    np.testing.assert_allclose(run.model, x, rtol=1e-10)
    np.testing.assert_array_equal(ag.replay(run.trace, problem, 0.2).models[:, 0], run.model)
    assert run.trace.recipe.code_bytes(6, 8) == ag.encoders.TopK(k=2).n_bytes(6, 8)
    assert ag.theory.consistency(run.trace, problem, 0.2).bound == np.inf
