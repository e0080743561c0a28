"""Aggregators that send a look-ahead model and treat each tensor, against a NumPy loop."""

from __future__ import annotations

import sys

import numpy as np
import pytest
from numpy.testing import assert_allclose, assert_array_equal

import asgrad as ag
from asgrad import streams
from asgrad.engine.replay import python_code
from asgrad.training.server.server import ParameterServer
from training.workers.fake_ray import FakeRay

SIZES = 64 * 3, 3, 3 * 10, 10
PROBLEM = ag.problems.Perceptron("digits", hidden=[3], n_workers=3, batch=8)
CLIENTS = "optimizer=adam,steps=3,stepsize=0.01"


def clip_tensors(message, sizes):
    parts = np.split(message, np.cumsum(sizes)[:-1])
    return np.concatenate([part / max(1, np.linalg.norm(part) / 0.1) for part in parts])


class LookAhead(ag.Aggregator):
    server_state = ("m",)

    def start_model(self, server):
        return 0.99 * server.x - server.stepsize * 0.9 * server.m

    def receive(self, server, message, job):
        result = job.x - message  # the client's model
        return clip_tensors(server.x - result, [np.prod(shape) for shape in server.shapes])

    def direction(self, server, total):
        server.m = 0.9 * server.m + 0.1 * total
        return total + 0.9 * server.m


def run_in_numpy(trace, gamma):
    key, jobs = streams.stream_key(0, streams.Purpose.GRADIENT), trace.jobs
    x, m, starts = PROBLEM.x0, 0, [0.99 * PROBLEM.x0]
    first, second, count = np.zeros((3, PROBLEM.dim)), np.zeros((3, PROBLEM.dim)), [0, 0, 0]
    for job in trace.contributions.job:
        i, y = jobs.worker[job], starts[jobs.read_step[job]]
        for k in range(3):
            g = PROBLEM.gradient(y, i, jobs.draw[job] + k, key=key)
            count[i] += 1
            first[i], second[i] = 0.9 * first[i] + 0.1 * g, 0.999 * second[i] + 0.001 * g * g
            scale = np.sqrt(second[i] / (1 - 0.999 ** count[i])) + 1e-8
            y = y - 0.01 * first[i] / (1 - 0.9 ** count[i]) / scale
        g = clip_tensors(x - y, SIZES)
        m = 0.9 * m + 0.1 * g
        x = x - gamma * (g + 0.9 * m)
        starts.append(0.99 * x - gamma * 0.9 * m)
    return x


@pytest.mark.parametrize("workers", [ag.Virtual("linear"), ag.Threads(), ag.Ray()])
def test_resumed_run_matches_numpy_and_its_replay(workers, tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "ray", FakeRay())
    options = {"clients": CLIENTS, "workers": workers, "checkpoints": ag.Checkpoints(tmp_path)}
    for index, steps in enumerate([0, 7, 20]):
        run = ag.train(
            PROBLEM, ("pure", LookAhead()), 0.7, steps=steps, resume=index > 0, **options
        )
    assert_allclose(run.model, run_in_numpy(run.trace, 0.7), atol=1e-4)
    assert_array_equal(ag.replay(run.trace, PROBLEM, 0.7).models[:, 0], run.model)
    assert run.loss[-1] == pytest.approx(PROBLEM.loss(run.model))


@pytest.mark.parametrize("is_compiled", [False, True])
def test_each_stepsize_has_its_own_start(is_compiled, monkeypatch):
    monkeypatch.setattr(python_code, "_is_worth_compiling", lambda task: is_compiled)
    rule = LookAhead(n=3, stepsize=0.01, optimizer="adam")
    trace = ag.simulate(("pure", rule), "linear", n_workers=3, steps=20)
    models = ag.replay(trace, PROBLEM, [0.2, 1e30, 0.7]).models  # the second one diverges
    expected = [run_in_numpy(trace, gamma) for gamma in (0.2, 0.7)]
    assert_allclose(models[:, ::2].T, expected, atol=1e-4)


@pytest.mark.parametrize("recipe", ["fedasync", "ace", "fedbuff:size=2+top-k:k=9+cosine"])
def test_training_with_other_parts_replays_exactly(recipe):
    options = {"clients": "steps=3,stepsize=0.01", "workers": ag.Virtual("linear"), "steps": 9}

    class Shrunk(ag.Aggregator):
        def start_model(self, server):
            return (1 - server.stepsize / 10) * server.x + server.rng.normal(0, 0.01, server.x.size)

    run = ag.train(PROBLEM, (recipe, Shrunk()), 0.5, **options)
    assert_array_equal(ag.replay(run.trace, PROBLEM, 0.5).models[:, 0], run.model)


def test_comparison_reports_the_loss_of_the_servers_model():
    setting = {"clients": CLIENTS, "stepsizes": [0.7], "metric": "loss", "steps": 20, "seeds": 1}
    table = ag.compare(PROBLEM, "linear", [("pure", LookAhead())], **setting).to_frame()
    trace = ag.simulate(("pure", LookAhead(n=3)), "linear", n_workers=3, steps=20)
    assert table.loss.iloc[-1] == pytest.approx(PROBLEM.loss(run_in_numpy(trace, 0.7)), rel=1e-4)


class Shifted(ag.Aggregator):
    def start_model(self, server):
        assert server.shapes == ((1,),)
        return server.x + 2


def test_large_messages_from_ray_may_be_read_only(monkeypatch):
    """With g = 1 and η = γ = 0.5, each step subtracts 0.25, wherever the job starts."""
    arrive = ParameterServer.arrive

    def arrive_read_only(server, job, gradient, *arguments, **options):
        return arrive(server, job, np.broadcast_to(gradient, gradient.shape), *arguments, **options)

    monkeypatch.setattr(ParameterServer, "arrive", arrive_read_only)

    class Doubled(ag.Aggregator):
        def start_model(self, server):
            return 2 * server.x

    problem = ag.Problem(gradient=np.ones_like, loss=np.sum, dim=20_000, n_workers=2)
    run = ag.train(problem, ("pure", Doubled(n=1, stepsize=0.5)), 0.5, steps=4)
    assert_array_equal(run.model, -1)


def replay_step(*recipe):
    problem = ag.Problem(gradient=lambda x: x, loss=lambda x: x @ x / 2, x0=[1.0], n_workers=1)
    return ag.replay(ag.simulate(recipe, "fixed", n_workers=1, steps=1), problem, 0.5).models[0, 0]


def test_mixing_uses_the_model_that_the_client_reached():
    """The client moves from 3 to 2.7, which the server averages with its own model 1."""
    assert replay_step("fedasync", Shifted(n=1, stepsize=0.1)) == pytest.approx(1.85)


def test_mistakes_are_named():
    class Counts(ag.Aggregator):
        server_state = ("m",)

        def start_model(self, server):
            server.m += 1

    with pytest.raises(ag.AsgradError, match=r"Counts.start_model.*state in receive or direction"):
        replay_step("pure", Counts())
    with pytest.raises(ag.AsgradError, match="start_model needs uncompressed downloads"):
        replay_step("pure", Shifted(), "download")


def test_distances_of_other_models_are_not_reported_as_views():
    problem = ag.problems.Tridiagonal(2, n_workers=1)
    trace = ag.simulate(("pure", Shifted()), "fixed", n_workers=1, steps=2)
    with pytest.raises(ag.AsgradError, match=r"Shifted: with start_model.*views=True"):
        ag.replay(trace, problem, 0.1, views=True)
