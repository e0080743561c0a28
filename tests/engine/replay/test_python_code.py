"""Problems and estimators in plain Python, in the compiled and in the interpreted replay loop."""

from __future__ import annotations

import gc
import signal
import sys
import threading
import weakref
from functools import partial

import numpy as np
import pytest

import asgrad as ag
from asgrad.engine.replay import batching, python_code
from asgrad.errors import GradientError
from asgrad.experiments.comparison.running import cost
from asgrad.kernels import python_calls
from asgrad.kernels.cache import fingerprint
from asgrad.kernels.random import Purpose, generator, job_stream, stream_key
from asgrad.problems.base import Kernels

DIM, N_WORKERS = 11, 3
X0 = np.linspace(1, 2, DIM)


@pytest.fixture
def compiled(monkeypatch):
    """Return a list that gets, for each batch of a replay, whether its loop is compiled."""
    choices = []

    def select_loop(*arguments):
        loop, calls = python_code.select_loop(*arguments)
        choices.append(loop is not python_code.replay_loop)
        return loop, calls

    monkeypatch.setattr(batching, "select_loop", select_loop)
    return choices


@pytest.fixture(params=[True, False], ids=["compiled", "interpreted"])
def each_loop(request, monkeypatch, compiled):
    """Force one of the loops; otherwise the disk cache would decide."""
    monkeypatch.setattr(python_code, "_is_worth_compiling", lambda task: request.param)
    yield
    assert set(compiled) == {request.param}


def noisy(x, worker, rng):
    return x - worker + rng.standard_normal(DIM)


def make_problem(gradient=noisy):
    return ag.Problem(gradient=gradient, loss=np.sum, x0=X0, n_workers=N_WORKERS)


def replay(problem, recipe="pure", stepsizes=0.1, steps=20, **options):
    trace = ag.simulate(recipe, "exponential", n_workers=N_WORKERS, steps=steps)
    return ag.replay(trace, problem, stepsizes, **options)


def make_generator(worker, draw, seed=0):
    return generator(job_stream(stream_key(seed, Purpose.GRADIENT), worker, draw))


class Saga(ag.Estimator):
    server_state = ("table",)

    def shapes(self, dim, n_workers):
        return {"table": (n_workers, dim)}

    def compute(self, job):
        job.send(job.gradient(job.x))

    def receive(self, server, message, job):
        estimate = message - server.table[job.worker] + server.table.mean(axis=0)
        server.table[job.worker] = message
        return estimate


class Stateful(ag.Estimator):
    sent, worker_state = ("previous",), ("h",)

    def compute(self, job):
        job.h += job.send(job.gradient(job.x) - job.h + job.previous * job.rng.random() / 9) / 2

    def receive(self, server, message, job):
        return message * server.rng.random()

    def direction(self, server, total):
        server.previous = server.x
        return total


class Halved(ag.Aggregator):
    def direction(self, server, total):
        return total / 2


def run_in_numpy(stepsize, seed, is_saga):
    """Return the 21 models of synchronous SGD or SAGA."""
    models, table = [X0], np.zeros((N_WORKERS, DIM))
    for step in range(20):
        total = np.zeros(DIM)
        for worker in range(N_WORKERS):
            g = noisy(models[-1], worker, make_generator(worker, step, seed))
            total += g - table[worker] + table.mean(axis=0) if is_saga else g
            table[worker] = g
        models.append(models[-1] - stepsize * total / N_WORKERS)
    return models


@pytest.mark.parametrize("is_saga", [False, True])
def test_two_threads_match_numpy(each_loop, is_saga):
    barrier = threading.Barrier(2)

    def gradient(x, worker, draw, rng):
        if threading.current_thread() is not threading.main_thread():
            barrier.wait(600)  # so both threads are in a callback at once
        return noisy(x, worker, rng)

    recipe = ("sync", Saga()) if is_saga else "sync"
    trace = ag.simulate(recipe, "sqrt", n_workers=N_WORKERS, steps=20)
    result = ag.replay(trace, make_problem(gradient), [0.1, 0.3], seeds=[0, 1], threads=2)
    expected = [run_in_numpy(size, seed, is_saga)[-1] for seed in (0, 1) for size in (0.1, 0.3)]
    np.testing.assert_allclose(result.models.T, expected, atol=1e-12)


@pytest.mark.parametrize("is_saga", [False, True])
def test_averaged_model_matches_numpy(each_loop, is_saga):
    recipe = ("sync", Saga()) if is_saga else "sync"
    trace = ag.simulate(recipe, "sqrt", n_workers=N_WORKERS, steps=20)
    mean, *models = run_in_numpy(0.1, 0, is_saga)
    for step, x in enumerate(models, 1):
        mean = mean + 9 / (step + 8) * (x - mean)
    result = ag.replay(trace, make_problem(), 0.1, average=True)
    np.testing.assert_allclose(result.models[:, 0], mean, atol=1e-12)


@pytest.mark.parametrize("dtype", ["float64", "float32"])
@pytest.mark.parametrize("is_builtin", [False, True])
@pytest.mark.parametrize(
    "recipe",
    [("ace", Saga()), ("buffered:2", Stateful(), "top-k:k=3"), ("pure", Stateful()), Halved()],
)
def test_replay_has_the_bits_of_training_beside_a_diverging_lane(
    each_loop, recipe, is_builtin, dtype
):
    problem = make_problem()
    if is_builtin:
        problem = ag.problems.Tridiagonal(DIM, n_workers=N_WORKERS, noise=0.1)
    run = ag.train(problem, recipe, 0.05, workers=ag.Virtual("exponential"), steps=40, dtype=dtype)
    result = ag.replay(run.trace, problem, [1e6, 0.05], dtype=dtype, threads=1)
    assert np.isnan(result.loss[15, 0])
    np.testing.assert_array_equal(result.models[:, 1], run.model)


def test_gradient_may_keep_its_model_and_generator(each_loop):
    kept = []

    def gradient(x, worker, draw, rng):
        kept.append((x, x.copy(), rng, make_generator(worker, draw)))
        return [1] * DIM

    replay(make_problem(gradient), stepsizes=[0.1, 0.2])
    for x, original, rng, expected in kept[-40:]:
        np.testing.assert_array_equal(x, original)
        first = expected.random()
        assert rng.random() == np.random.default_rng(rng.bit_generator.seed_seq).random() == first
        assert rng.spawn(1)[0].random() == expected.spawn(1)[0].random()


def test_kept_job_computes_its_own_gradient_after_the_replay(each_loop):
    jobs = []

    class Lazy(ag.Estimator):
        n = 2

        def compute(self, job):
            jobs.append((job, job.send(job.gradient(job.x))))

    replay(make_problem(), ("pure", Lazy()))
    gc.collect()
    assert len(jobs) >= 20
    for job, gradient in jobs[-20:]:
        np.testing.assert_array_equal(job.gradient(job.x), gradient)


def test_replay_releases_the_arrays_of_each_call(each_loop):
    references = []
    replay(make_problem(lambda x: references.append(weakref.ref(x)) or x))
    assert [reference() for reference in references[-20:]] == [None] * 20


@pytest.mark.parametrize("recipe", ["sync", ("sync", Saga())])
@pytest.mark.parametrize(
    ("fail", "kind", "text"),
    [
        (lambda: 1 / 0, GradientError, "draw 5 failed: ZeroDivisionError"),
        (sys.exit, GradientError, "draw 5 failed: SystemExit"),
        (lambda: np.ones(1), ag.AsgradError, r"got float64 of shape \(1,\)"),
        (lambda: X0 + 1j, ag.AsgradError, "got complex128"),
        (partial(signal.raise_signal, signal.SIGINT), KeyboardInterrupt, None),
    ],
)
def test_failure_ends_the_replay_at_once(each_loop, recipe, fail, kind, text):
    draws = []

    def gradient(x, draw):
        draws.append(draw)
        return fail() if draw == 5 else x

    with pytest.raises(kind, match=text):
        replay(make_problem(gradient), recipe)
    assert draws[-2:] == [4, 5]


def test_error_at_a_diverged_model_ends_only_its_lane(each_loop):
    problem = make_problem(lambda x: x if abs(x[0]) < 1e6 else 1 / 0)
    models = replay(problem, "sync", [1e4, 0.5], evaluations=0).models
    assert np.isnan(models[:, 0]).all()
    np.testing.assert_allclose(models[:, 1], X0 / 2**20)


def test_unsuited_code_is_interpreted(monkeypatch, compiled):
    class Shrunk(ag.stepsizes.Stepsize):
        def parameters(self, run):
            return []

        @staticmethod
        def kernel(parameters, stepsize, delay):
            return 1 / (1 + delay * np.sqrt(stepsize))

    class OwnKernel(type(make_problem())):
        def kernels(self):
            return Kernels(lambda *arguments: arguments[7].fill(1), super().kernels().evaluation)

    monkeypatch.setattr(python_code, "_is_worth_compiling", lambda task: True)
    for dtype in ("float64", "float32"):
        replay(make_problem(), ("pure", Shrunk()), dtype=dtype)
    problem = OwnKernel(gradient=noisy, loss=np.sum, x0=X0, n_workers=N_WORKERS)
    np.testing.assert_allclose(replay(problem, stepsizes=1.0).models[:, 0], X0 - 20)
    assert compiled == [True, False, False]


def test_loop_is_compiled_once_it_pays(monkeypatch, compiled):
    monkeypatch.setattr(python_code, "_n_gradients", 0)
    monkeypatch.setattr(python_code, "_MAX_INTERPRETED", 50)
    with monkeypatch.context() as patch:
        patch.setattr(python_code, "is_loop_ready", lambda dtype: False)
        for _ in range(3):
            replay(make_problem())
    monkeypatch.setattr(python_code, "_n_gradients", 0)
    replay(make_problem())
    assert compiled == [False, False, True, True]


@pytest.mark.parametrize(("jobs", "is_long"), [(100, False), (10**6, True)])
def test_estimate_times_the_loop_that_the_comparison_uses(monkeypatch, compiled, jobs, is_long):
    monkeypatch.setattr(python_code, "_n_gradients", 0)
    monkeypatch.setattr(python_code, "is_loop_ready", lambda dtype: False)
    monkeypatch.setattr(cost, "_MAX_SECONDS", 0.0)
    with pytest.raises(ag.AsgradError, match="gradients"):
        ag.compare(make_problem(), "fixed", ["pure"], jobs=jobs, stepsizes=[0.1], seeds=2)
    assert compiled[-1] == is_long


def test_cached_loop_depends_on_the_code_that_calls_python(monkeypatch):
    before = fingerprint(python_code.replay_loop)
    monkeypatch.setattr(python_calls.call_python, "_defn", noisy)
    assert fingerprint(python_code.replay_loop) != before
