"""The compressed download in replays, in training and in the theory."""

from __future__ import annotations

import numpy as np
import pytest
from numpy.testing import assert_allclose, assert_array_equal

import asgrad as ag
from asgrad.engine.replay.loop import N_CURSORS, PAUSE
from asgrad.engine.replay.preparation import prepare
from asgrad.engine.replay.replay import _make_task
from asgrad.kernels.random import Purpose, stream_key
from asgrad.methods.parts.encoders.wire_formats import FORMATS, add_decoded
from asgrad.methods.recipes import parse_recipe
from support import reference
from support.wire_reference import Published

pytestmark = pytest.mark.slow

PROBLEM = ag.problems.Tridiagonal(2100, n_workers=3, noise=0.1, x0="normal")
SMALL = ag.problems.Quadratic(np.linspace(0.1, 1, 6), n_workers=3)
SECONDS = [1.0, 1.5, 4.0]
TIMES = ag.times.Fixed(SECONDS)
KEY = stream_key(0, Purpose.GRADIENT)


def test_recipe_has_download_besides_encoders(error_line):
    recipe = parse_recipe("test", "pure+download:format=bf16+nesterov+int8")
    assert (recipe.encoder, recipe.download) == (ag.encoders.Int8(), ag.encoders.Download("bf16"))
    assert recipe.label == "pure+int8+nesterov+download:format=bf16"
    assert recipe.download.n_bytes(10, 8) == 20
    assert "only one download format" in error_line(
        lambda: parse_recipe("test", "pure+download+download:bf16")
    )


@pytest.mark.parametrize("format", FORMATS)
@pytest.mark.parametrize("views", [False, True])
@pytest.mark.parametrize(("name", "method"), [("pure", reference.Pure), ("ace", reference.ACE)])
def test_workers_read_the_published_models(format, views, name, method):
    trace = ag.simulate(f"{name}+download:{format}", TIMES, n_workers=3, steps=25)
    result = ag.replay(trace, PROBLEM, [0.1, 1e9, 0.4], views=views, threads=1)
    for lane, gamma in ((0, 0.1), (2, 0.4)):
        run = reference.Run(
            method(),
            n_workers=3,
            duration=lambda worker, draw: SECONDS[worker],
            gradient=lambda x, worker, draw: PROBLEM.gradient(x, worker, draw, key=KEY),
            x0=PROBLEM.x0,
            stepsize=gamma,
            optimizer=Published(format, lambda x, d, stepsize, delay: x - stepsize * d),
        ).play(25)
        assert_allclose(result.models[:, lane], run.models[-1], rtol=1e-10, atol=1e-12)


@pytest.mark.parametrize("format", FORMATS)
@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_payloads_rebuild_the_model_bitwise(format, dtype):
    recipe = parse_recipe("test", f"sync+nesterov:weight_decay=0.1+download:{format}")
    trace = ag.simulate(recipe, TIMES, n_workers=3, steps=6)
    task = _make_task(prepare(trace, PROBLEM, 0, dtype), recipe, None)
    (loop, calls), buffers = task.get_loop(0), task.allocate(np.array([0.3, 0.1]))
    x, cursor = PROBLEM.x0.astype(dtype), np.zeros(N_CURSORS, np.int64)
    cursor[PAUSE] = 1
    for step in range(1, 7):
        loop(calls, task.packed, KEY, task.plan, task.params, buffers, cursor)
        add_decoded(format, buffers.download_payload, x)
        assert x.tobytes() == task.model(buffers, step)[:, 0].tobytes()
    run = ag.train(PROBLEM, recipe, 0.3, workers=ag.Virtual(TIMES), steps=6, dtype=dtype)
    assert_array_equal(run.model, x)


class Recorded(ag.Problem):
    """A plain Python problem that returns finished updates, as for a run with remote workers."""

    dim, n_workers, holds_updates = 6, 3, True

    def gradient(self, x, worker, draw, rng):
        return np.cos(np.arange(6) + 7 * worker + draw) + x

    def loss(self, x):
        return float(x @ x)


def test_recorded_updates_skip_the_parts_of_the_worker():
    """The reference applies no encoder and makes one call per job."""
    recipe, problem = "pure+local-steps:n=2,stepsize=0.1+sign:feedback=true+download", Recorded()
    trace = ag.simulate(recipe, TIMES, n_workers=3, steps=20)
    run = reference.Run(
        reference.Pure(),
        n_workers=3,
        duration=lambda worker, draw: SECONDS[worker],
        gradient=lambda x, worker, job: problem.gradient(x, worker, 2 * job, None),
        x0=problem.x0,
        stepsize=0.1,
        optimizer=Published("int8", lambda x, d, stepsize, delay: x - stepsize * d),
    ).play(20)
    assert_allclose(ag.replay(trace, problem, 0.1, evaluations=0).models[:, 0], run.models[-1])


def test_quantization_error_does_not_accumulate():
    trace = ag.simulate("sync+int8+download", TIMES, n_workers=3, steps=400)
    assert ag.replay(trace, SMALL, 0.8).gradient_norm[-1, 0] < 1e-12


def test_no_theorem_covers_a_compressed_download(error_line):
    trace = ag.simulate("pure+download", TIMES, n_workers=3, steps=30)
    assert "the run used download" in error_line(lambda: ag.theory.certify(trace, SMALL, 0.1))
    measured = ag.theory.consistency(trace, SMALL, 0.1)
    assert np.isfinite(measured.measured)
    assert measured.bound == np.inf


@pytest.mark.parametrize("method", ["d-psgd", "choco", "ad-psgd", "defacto"])
def test_gossip_rejects_download(method, error_line):
    assert "must not have +download" in error_line(
        lambda: parse_recipe("test", f"{method}+download")
    )


def test_shared_memory_rejects_download(error_line):
    assert "pure+download" in error_line(
        lambda: ag.train(SMALL, "pure+download", 0.1, workers=ag.SharedMemory(), steps=5)
    )
