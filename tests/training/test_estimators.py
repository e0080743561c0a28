"""Training with an estimator replays and resumes exactly, on every backend."""

from __future__ import annotations

import os
import sys
from contextlib import closing

import numpy as np
import pytest
from numpy.testing import assert_allclose, assert_array_equal

import asgrad as ag
from asgrad import streams
from asgrad._base.parallel import LARGE
from asgrad.training.server import runtime
from asgrad.training.workers.ray.connection import connect
from support import probing_estimator
from support.probing_estimator import IGNORE_DRIFT, Probing, ProbingMessages
from support.server_methods import SERVER_METHODS

sys.path.insert(0, os.path.join(os.path.dirname(__file__), "workers"))
from fake_ray import FakeRay

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings(IGNORE_DRIFT)]

GAMMA = 0.02
OUTAGES = "exponential+links:latency=0.1,bandwidth=900+outages:uptime=15,downtime=2"
METHODS = [
    pytest.param(name, marks=() if name in ("pure", "ringleader") else pytest.mark.slow)
    for name in SERVER_METHODS
]
both = pytest.mark.parametrize("estimator", [Probing(), ProbingMessages()], ids=lambda e: e.name)


@pytest.fixture
def allow_drops(monkeypatch):
    """Let a method drop the messages of the probing estimators, which need not converge."""
    monkeypatch.setattr(runtime, "reject_dropped_messages", lambda work, method: None)


def make_problem(dim=6, n_workers=4):
    if dim > 100:
        return ag.problems.Tridiagonal(dim, n_workers=n_workers, noise=0.3)
    spectrum = np.linspace(0.1, 1, dim)
    return ag.problems.Quadratic(spectrum, n_workers=n_workers, heterogeneity=1.0, noise=0.3)


def train(problem, recipe, workers, **options):
    return ag.train(problem, recipe, GAMMA, workers=workers, evaluate_every=None, **options)


def assert_replays(run, problem, **options):
    assert np.isfinite(run.model).all()
    result = ag.replay(run.trace, problem, [GAMMA, 0.01], evaluations=0, threads=1, **options)
    assert_array_equal(result.models[:, 0], run.model)


def train_in_two_parts(problem, recipe, workers, folder, **options):
    checkpoints = ag.Checkpoints(folder)
    train(problem, recipe, workers, jobs=23, checkpoints=checkpoints, **options)
    return train(problem, recipe, workers, jobs=60, checkpoints=checkpoints, resume=True, **options)


@pytest.mark.long
@both
@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize(
    ("parts", "dtype"),
    [("sgd", "float64"), ("koloskova:drop+cosine:70+top-k:k=2,feedback=true+adam", "float32")],
)
@pytest.mark.usefixtures("allow_drops")
def test_virtual_run_with_outages_replays_and_resumes(estimator, method, parts, dtype, tmp_path):
    problem = make_problem()
    recipe = (method, estimator, parts)
    workers = ag.Virtual(OUTAGES)
    run = train(problem, recipe, workers, jobs=60, dtype=dtype)
    assert run.trace.summary.n_lost > 0
    assert_replays(run, problem, dtype=dtype)
    resumed = train_in_two_parts(problem, recipe, workers, tmp_path, dtype=dtype)
    assert resumed.trace.equals(run.trace)
    assert_array_equal(resumed.model, run.model)


@pytest.fixture(params=["threads", "fake-ray"])
def workers(request, monkeypatch):
    if request.param == "threads":
        return ag.Threads()
    monkeypatch.setitem(sys.modules, "ray", FakeRay())
    return ag.Ray()


@both
@pytest.mark.parametrize(
    "recipe", ["pure+rand-k:k=2,feedback=true", "m-sync", "rennala", "ringleader+download"]
)
@pytest.mark.usefixtures("allow_drops")
def test_resumed_run_on_real_workers_replays(estimator, recipe, workers, tmp_path):
    problem = make_problem()
    run = train_in_two_parts(problem, (recipe, estimator), workers, tmp_path)
    assert not run.failures
    assert not run.trace.jobs.fresh.any()
    assert_replays(run, problem)


@pytest.mark.long
@both
def test_large_model_replays(estimator, workers, tmp_path):
    problem = make_problem(LARGE, n_workers=2)
    options = {"checkpoints": ag.Checkpoints(tmp_path), "dtype": "float32"}
    train(problem, ("pure", estimator), workers, steps=3, **options)
    run = train(problem, ("pure", estimator), workers, steps=6, resume=True, **options)
    assert_replays(run, problem, dtype="float32")


def test_mistake_on_a_worker_ends_the_run(workers, error_line):
    class Silent(ag.Estimator):
        def compute(self, job):
            pass

    text = error_line(lambda: train(make_problem(), ("pure", Silent()), workers, steps=5))
    assert text.startswith("Silent.compute: it must call job.send")


def test_resume_rejects_other_state(tmp_path, error_line):
    class Edited(Probing):
        worker_state = ("h", "count", "other")

    options = {"checkpoints": ag.Checkpoints(tmp_path), "jobs": 9}
    train(make_problem(), ("pure", Probing()), ag.Virtual("fixed"), **options)
    recipe = ("pure", Edited())
    text = error_line(
        lambda: train(make_problem(), recipe, ag.Virtual("fixed"), resume=True, **options)
    )
    assert "other" in text


def make_torch_problem():
    torch = pytest.importorskip("torch")
    from asgrad.problems.torch import TorchProblem

    torch.manual_seed(0)
    inputs = torch.randn(64, 5)
    data = torch.utils.data.TensorDataset(inputs, (inputs[:, 0] > 0).long())
    layers = torch.nn.Linear(5, 8), torch.nn.Dropout(0.5), torch.nn.Linear(8, 2)
    loss = torch.nn.functional.cross_entropy
    return TorchProblem(torch.nn.Sequential(*layers), loss, [data, data], batch=4)


@pytest.mark.slow
def test_equal_samples_give_equal_minibatches_and_dropout():
    gradients = []

    class Repeating(ag.Estimator):
        n = 3

        def compute(self, job):
            gradients.append([job.gradient(job.x, sample) for sample in (0, 1, 0)])
            job.send(job.x)

    problem = make_torch_problem()
    train(problem, ("pure", Repeating()), ag.Virtual("fixed"), steps=3)
    rng = streams.generator(
        streams.job_stream(streams.stream_key(0, streams.Purpose.GRADIENT), 0, 1)
    )
    assert_allclose(gradients[0][1], problem.gradient(problem.x0, 0, 1, rng), atol=1e-6)
    assert len(gradients) == 3
    for first, other, again in gradients:
        assert_array_equal(first, again)
        assert (first != other).any()


@pytest.mark.slow
def test_torch_problem_replays_on_threads(tmp_path):
    problem = make_torch_problem()
    run = train_in_two_parts(problem, ("pure", ProbingMessages()), ag.Threads(), tmp_path)
    assert_replays(run, problem)


@pytest.mark.long
@pytest.mark.xdist_group("Ray")
def test_real_ray_replays_after_a_restart():
    ray = pytest.importorskip("ray")
    ray.cloudpickle.register_pickle_by_value(probing_estimator)
    problem = make_problem(20_000, n_workers=2)  # the models pass through the object store
    sessions = []

    def restart(step, now):
        if step == 10:
            sessions[0].leave(1)
            sessions[0].join(1)
        if step == 12:
            sessions[0].leave(0)

    options = {"steps": 40, "on_open": sessions.append, "on_step": restart}
    workers = ag.Ray(wait_timeout=600.0)
    with closing(connect(ray, None, 2)):  # shared by both runs
        restarted = train(problem, ("pure", "mu2"), workers, **options)
        with_sent_state = train(problem, ("pure", ProbingMessages()), workers, steps=10)
    assert restarted.trace.jobs.fresh.any()
    assert_replays(restarted, problem)
    assert_replays(with_sent_state, problem)
