"""The bits of a perceptron depend on `fused` alone, and a stored run keeps its own."""

from __future__ import annotations

import hashlib
import os
import platform
import subprocess
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np
import pytest

import asgrad as ag
from asgrad._runs import problem_config
from asgrad.problems import Perceptron
from asgrad.problems.compiled_networks import perceptron

pytestmark = pytest.mark.slow

OTHER_PROCESSOR = """
import runpy, sys
from asgrad.kernels import tiles as _tiles
from asgrad.problems import Perceptron

_tiles.target_processor = lambda: ("", ["+avx512f"])
print(Perceptron("digits")._fuses_products, runpy.run_path(sys.argv[1])["hash_kernel_results"]())
"""
make_problem = partial(Perceptron, "digits", hidden=[9], n_workers=2, gradient_norm=False)
train = partial(ag.train, recipe="pure", stepsize=0.1, workers=ag.Virtual("linear"), steps=20)


@pytest.fixture(autouse=True)
def fused_by_default(monkeypatch):
    monkeypatch.setattr(perceptron, "has_fused_multiply_add", lambda: True)


def draw_network(seed, **options):
    """Return a network whose sizes are odd, and so no multiple of a tile."""
    rng = np.random.default_rng(seed)
    batch, n_features, *hidden = (2 * rng.integers(70, size=2 + seed % 4) + 1).tolist()
    features = rng.normal(size=(150, n_features))
    features[rng.random(features.shape) < rng.choice([0, 0.5, 0.9])] = 0
    labels = np.arange(150) % rng.integers(2, 20)
    return Perceptron(
        features, labels, hidden=hidden, n_workers=2, split="shared", batch=batch, **options
    )


def run_kernels(problem, x, filler=0.0):
    """Return the gradients above the metrics; check that the kernels stay within their buffer."""
    packed = problem.pack(x.dtype)
    n_floats, n_picks = problem.workspace(x.shape[1])
    scratch = np.full(n_floats + 1000, filler, x.dtype)
    buffers = scratch[:n_floats], np.arange(n_picks)
    gradients = np.full_like(x, filler)
    metrics = np.zeros((4, x.shape[1]))
    problem.kernels().gradient(*packed, x, 0, 0, np.uint64(0), gradients, *buffers)
    problem.kernels().evaluation(*packed, x, metrics, np.empty_like(x), *buffers)
    np.testing.assert_array_equal(scratch[n_floats:], filler)
    return np.vstack([gradients, metrics])


def draw_models(problem):
    return np.outer(problem.x0, [1, -2, 3]).astype(np.float32)


def hash_kernel_results():
    digest = hashlib.sha256()
    for seed in range(12):
        for fused in (True, False):
            problem = draw_network(seed, fused=fused, gradient_norm=False)
            digest.update(run_kernels(problem, draw_models(problem)).tobytes())
    return digest.hexdigest()


@pytest.mark.parametrize("fused", [True, False])
@pytest.mark.parametrize("seed", range(12))
def test_lanes_threads_and_stale_buffers_change_no_bit(seed, fused):
    problem = draw_network(seed, fused=fused, gradient_norm=seed % 3 == 0)
    x = draw_models(problem)
    singly = [run_kernels(problem, model[:, None].copy(), np.nan) for model in x.T]
    np.testing.assert_array_equal(run_kernels(problem, x, 7.0), np.hstack(singly))

    run = train(problem, workers=ag.Threads(), steps=6)
    one = ag.replay(run.trace, problem, 0.1, evaluations=1, threads=1)
    three = ag.replay(run.trace, problem, [0.05, 0.1, 0.2], threads=2)
    np.testing.assert_array_equal(one.models[:, 0], run.model)
    np.testing.assert_array_equal(three.models[:, 1], run.model)
    assert one.loss[-1, 0] == three.loss[-1, 1]


@pytest.mark.long
@pytest.mark.skipif(platform.machine() != "x86_64", reason="compiles for the first x86-64")
def test_vector_width_changes_no_bit(tmp_path):
    """Compile the tiles of AVX-512 for SSE2, which also lacks fused multiply-adds."""
    target = {"NUMBA_CPU_NAME": "generic", "NUMBA_CPU_FEATURES": ""}
    environment = os.environ | target | {"NUMBA_CACHE_DIR": str(tmp_path)}
    command = [sys.executable, "-c", OTHER_PROCESSOR, Path(__file__)]
    output = subprocess.check_output(command, env=environment, encoding="utf-8")
    assert output.split() == ["False", hash_kernel_results()]


def load_as_released(trace, folder):
    """Return `trace` as it loads if release 0.5.0, which did not record the rounding, saved it."""
    header = replace(trace.header, readings="", versions={"asgrad": "0.5.0"})
    return ag.Trace.load(replace(trace, header=header).save(folder / "released"))


def test_replay_follows_the_trace_unless_fused_is_given(tmp_path):
    runs = {fused: train(make_problem(fused=fused)) for fused in (True, False)}
    assert not np.array_equal(runs[True].model, runs[False].model)
    released = load_as_released(runs[True].trace, tmp_path)
    problem = make_problem()
    for trace, fused in [(runs[True].trace, True), (runs[False].trace, False), (released, False)]:
        for replayed, expected in [(problem, fused), (make_problem(fused=not fused), not fused)]:
            model = ag.replay(trace, replayed, 0.1).models[:, 0]
            np.testing.assert_array_equal(model, runs[expected].model)
    np.testing.assert_array_equal(train(problem).model, runs[True].model)


@pytest.mark.parametrize("fused", [True, False])
def test_run_keeps_its_rounding_on_another_processor(fused, tmp_path, monkeypatch):
    checkpoints = ag.Checkpoints(tmp_path / "run")
    monkeypatch.setattr(perceptron, "has_fused_multiply_add", lambda: fused)
    train(make_problem(), steps=10, checkpoints=checkpoints)
    monkeypatch.setattr(perceptron, "has_fused_multiply_add", lambda: not fused)
    with pytest.raises(ag.AsgradError, match=f"fused = {fused}, this one has {not fused}"):
        train(make_problem(fused=not fused), checkpoints=checkpoints, resume=True)
    run = train(make_problem(), checkpoints=checkpoints, resume=True)
    np.testing.assert_array_equal(run.model, train(make_problem(fused=fused)).model)
    np.testing.assert_array_equal(ag.replay(run.trace, make_problem(), 0.1).models[:, 0], run.model)


class Decayed(ag.Problem):
    """A user's problem that calls a perceptron."""

    def __init__(self, **options):
        self.network = make_problem(**options)
        self.dim, self.n_workers = self.network.dim, 2

    @property
    def x0(self):
        return self.network.x0

    def gradient(self, x, worker, draw=0, rng=None):
        return self.network.gradient(x, worker, draw, key=int(rng.integers(2**63))) + 0.01 * x

    def loss(self, x):
        return self.network.loss(x) + 0.005 * x @ x

    def full_gradient(self, x):
        return self.network.full_gradient(x) + 0.01 * x


def test_perceptron_within_a_problem_follows_the_stored_run(tmp_path):
    old, new = train(Decayed(fused=False)), train(Decayed())
    assert not np.array_equal(old.model, new.model)
    problem = Decayed()
    for trace, run in [(load_as_released(old.trace, tmp_path), old), (new.trace, new)]:
        np.testing.assert_array_equal(ag.replay(trace, problem, 0.1).models[:, 0], run.model)

    checkpoints = ag.Checkpoints(tmp_path / "run")
    train(Decayed(fused=False), steps=10, checkpoints=checkpoints)
    resumed = train(problem, checkpoints=checkpoints, resume=True)
    np.testing.assert_array_equal(resumed.model, old.model)


@pytest.mark.parametrize("make", [make_problem, Decayed])
@pytest.mark.parametrize("fused", [None, True])
def test_plugin_is_unfused_unless_it_asks(make, fused, monkeypatch):
    monkeypatch.setattr(problem_config, "plugin_problems", lambda: {"mine": make})
    monkeypatch.setattr(problem_config, "build", lambda *_: make(fused=fused))
    problem = problem_config.ProblemConfig(problem="mine").build_problem()
    np.testing.assert_array_equal(train(problem).model, train(make(fused=bool(fused))).model)
