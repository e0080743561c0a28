"""Slow links, GPU errors, missing code and lost machines, on the fake Ray."""

from __future__ import annotations

import os
import sys
import threading
import time

import numpy as np
import pytest

import asgrad as ag
from asgrad.errors import AsgradError, AsgradWarning
from asgrad.training.workers.ray import actor, environment
from asgrad.training.workers.ray.environment import ActorEnvironment
from cli.helpers import asgrad

sys.path.insert(0, os.path.dirname(__file__))
from fake_ray import ActorUnavailableError, Death, FakeRay, Handle

pytestmark = pytest.mark.slow

METHODS = ["sync", "d-psgd", "ad-psgd"]


@pytest.fixture
def fake(monkeypatch):
    module = FakeRay()
    monkeypatch.setitem(sys.modules, "ray", module)
    monkeypatch.setattr("asgrad.training.workers.ray.session.POLL_INTERVAL", 0.02)
    monkeypatch.setattr("asgrad.training.decentralized.ray_pairs.POLL_INTERVAL", 0.02)
    return module


class Centers(ag.Problem):
    """f_i(x) = (x − 10 i)²/2, with optimum 5. `fault(worker, draw)` runs before each gradient."""

    n_workers, dim = 2, 1

    def __init__(self, fault=lambda worker, draw: None):
        self.fault = fault

    def gradient(self, x, worker, draw=0, rng=None):
        self.fault(worker, draw)
        time.sleep(0.001)
        return x - 10.0 * worker

    def loss(self, x):
        return float(x @ x + (x - 10) @ (x - 10)) / 4

    def full_gradient(self, x):
        return x - 5.0


def assert_replays(run):
    np.testing.assert_array_equal(ag.replay(run.trace, Centers(), 0.1).models[:, 0], run.model)


@pytest.mark.long
@pytest.mark.parametrize("method", ["pure", "sync", "ad-psgd"])
def test_worker_returns_after_slow_period(method, fake):
    """Worker 1 misses more timeouts than `restarts` allows failures."""
    pauses, is_back = [1.5, 1.5], threading.Event()

    def slow_link(worker, draw):
        if worker == 1 and draw >= 8 and pauses:
            time.sleep(pauses.pop())
        elif worker == 1 and draw >= 40:
            is_back.set()

    run = ag.train(
        Centers(slow_link), method, 0.1, until_time=60.0, evaluate_every=0.05,
        workers=ag.Ray(min_timeout=0.3, timeout_factor=1.0, restarts=1),
        on_evaluation=lambda: is_back.is_set(),
    )  # fmt: skip
    assert (run.status, run.missing_workers) == ("callback", [])
    reasons = [text.split(": ")[1] for text in run.failures if text.startswith("worker 1")]
    assert reasons[:2] == ["no answer within 0.3 s", "no answer within 0.6 s"]
    assert_replays(run)


@pytest.mark.slow
@pytest.mark.parametrize("method", ["sync", "ad-psgd"])
def test_run_ends_if_no_worker_ever_answers(method, fake):
    release = threading.Event()
    problem = Centers(lambda worker, draw: draw >= 8 and release.wait(60))
    workers = ag.Ray(min_timeout=0.3, timeout_factor=1.0, restarts=0, wait_timeout=0.2)
    try:
        run = ag.train(problem, method, 0.1, workers=workers, steps=1000, until_time=30.0)
    finally:
        release.set()
    assert run.status == "too few workers"


def test_unreachable_actor_does_not_use_up_restarts(fake):
    def cut(step, now):
        if step == 5:
            fake.actors[1].die(ActorUnavailableError)

    run = ag.train(Centers(), "sync", 0.1, workers=ag.Ray(restarts=0), steps=20, on_step=cut)
    assert (run.status, len(fake.actors)) == ("steps", 3)
    assert run.model[0] == pytest.approx(5 * (1 - 0.9**20))


@pytest.mark.parametrize(
    ("method", "message", "n_failures"),
    [*((method, "CUDA error: an illegal access", 1) for method in METHODS), ("sync", "broken", 3)],
)
def test_broken_process_is_replaced(method, message, n_failures, fake):
    """After one error, every gradient in that actor fails."""
    broken, is_back = [], threading.Event()

    def fault(worker, draw):
        if (worker, draw) == (1, 5) and not broken:
            broken.append(threading.current_thread())
        if threading.current_thread() in broken:
            raise RuntimeError(message)
        if worker == 1 and draw >= 40:
            is_back.set()

    limits = {"until_time": 60.0, "evaluate_every": 0.05, "on_evaluation": is_back.is_set}
    run = ag.train(Centers(fault), method, 0.1, workers=ag.Ray(), **limits)
    assert (run.status, run.missing_workers, len(fake.actors)) == ("callback", [], 3)
    assert [text.split(": ", 1)[1] for text in run.failures] == [
        f"RuntimeError: {message}"
    ] * n_failures
    assert_replays(run)


@pytest.mark.parametrize("method", METHODS)
def test_module_missing_on_one_node_fails_at_once(method, fake, error_line):
    def fault(worker, draw):
        if worker == 1:
            raise ModuleNotFoundError("No module named 'mine'")

    text = error_line(lambda: ag.train(Centers(fault), method, 0.1, workers=ag.Ray(), steps=5))
    assert text.startswith("Ray: worker 1 could not start: No module named 'mine' on the worker's")
    assert "runtime_env" in text
    assert len(fake.actors) == 2


@pytest.mark.parametrize("method", METHODS)
def test_other_version_on_workers_is_rejected(method, fake, error_line, monkeypatch):
    def get_version():
        return "1.0" if threading.current_thread().name == "fake-actor" else "2.0"

    monkeypatch.setattr(environment, "get_version", get_version)
    text = error_line(lambda: ag.train(Centers(), method, 0.1, workers=ag.Ray(), steps=5))
    assert "asgrad 1.0 is installed on the worker's node, but 2.0 on the driver. Install" in text


@pytest.mark.parametrize("method", ["pure", *METHODS])
def test_failing_gradient_of_own_data_is_raised(method, fake, tmp_path):
    def fault(worker, draw):
        if worker == 1 and draw >= 5:
            raise KeyError("site")

    options = {"workers": ag.Ray(), "checkpoints": ag.Checkpoints(tmp_path / "run")}
    with pytest.raises(KeyError, match="site"):
        ag.train(Centers(fault), method, 0.1, until_time=60, **options)
    run = ag.train(Centers(), method, 0.1, steps=50, resume=True, **options)
    assert run.status == "steps"
    assert_replays(run)


@pytest.mark.filterwarnings("always::asgrad.errors.AsgradWarning")
@pytest.mark.parametrize(("split", "code"), [("label", 1), ("shared", 0)])
def test_command_fails_without_the_data_of_a_lost_worker(split, code, fake, monkeypatch, tmp_path):
    receive_code = actor.receive_code

    def die_on_worker_one(code, sample, worker, arrays):
        if worker == 1:
            raise Death
        return receive_code(code, sample, worker, arrays)

    monkeypatch.setattr(actor, "receive_code", die_on_worker_one)
    options = f"--on ray --workers 2 --restarts 0 --steps 20 --split {split}"
    result = asgrad("train", *options.split(), "--out", tmp_path / "run")
    assert result.returncode == code, result.stderr
    assert ("asgrad: missing data; a worker was lost" in result.stderr) == bool(code)
    assert (tmp_path / "run/model.safetensors").exists()


class EF21(ag.Estimator):
    """Without compression, its estimate is the mean gradient."""

    worker_state = server_state = ("g",)

    def compute(self, job):
        job.g += job.send(job.gradient(job.x) - job.g)

    def direction(self, server, total):
        server.g += total
        return server.g


class WorkerMomentum(ag.Estimator):
    worker_state = ("m",)

    def compute(self, job):
        job.m = (job.m + job.gradient(job.x)) / 2
        job.send(job.m)


SUMMING_RECIPES = ["sync+scaffold:n=1,stepsize=1", "sync+dasha:b=1", ("sync", EF21())]


@pytest.mark.parametrize("recipe", SUMMING_RECIPES)
def test_restart_ends_a_run_whose_server_sums_the_workers_state(recipe, fake, tmp_path):
    deaths, checkpoints = [Death], ag.Checkpoints(tmp_path / "run")

    def die_once(worker, draw):
        if worker == 1 and draw >= 5 and deaths:
            raise deaths.pop()

    options = {"workers": ag.Ray(), "until_time": 60, "checkpoints": checkpoints}
    with pytest.raises(AsgradError, match="worker 1 restarted and lost its state"):
        ag.train(Centers(die_once), recipe, 0.1, **options)
    assert 0 < checkpoints.model[0] < 5


@pytest.mark.parametrize("recipe", [("sync", WorkerMomentum()), "sync+mu2"])
def test_restart_is_accepted_if_the_server_sums_no_state(recipe, fake):
    deaths = [Death]

    def die_once(worker, draw):
        if worker == 1 and draw >= 5 and deaths:
            raise deaths.pop()

    with pytest.warns(AsgradWarning, match="restart with their state at zero"):
        run = ag.train(Centers(die_once), recipe, 0.1, workers=ag.Ray(), steps=20)
    assert (run.status, run.trace.jobs.fresh.sum()) == ("steps", 1)


@pytest.mark.parametrize("recipe", SUMMING_RECIPES)
def test_replaced_thread_keeps_the_state_of_an_estimator(recipe):
    """Each recipe is gradient descent. The hung thread wakes up while the run continues."""
    hangs, release = [8], threading.Event()

    def hang_once(worker, draw):
        if worker == 1 and hangs and draw >= hangs[0]:
            hangs.clear()
            release.wait(60)
        elif worker == 1 and not hangs:
            release.set()

    workers = ag.Threads(min_timeout=0.3, timeout_factor=1.0)
    run = ag.train(Centers(hang_once), recipe, 0.1, workers=workers, steps=30)
    assert any("no answer within" in text for text in run.failures)
    assert run.model[0] == pytest.approx(5 * (1 - 0.9**30))
    assert_replays(run)


@pytest.mark.parametrize(
    ("is_split", "limit", "status"),
    [
        (True, {"steps": 200}, "missing data"),
        (True, {"target": 1.0, "evaluate_every": 0.01}, "target"),
        (False, {"steps": 200}, "steps"),
    ],
)
def test_status_shows_that_the_data_of_a_lost_worker_is_missing(is_split, limit, status, fake):
    """Worker 1 alone pulls the model to 10, which is the optimum only for the test of a target."""
    optimum = 10.0 if "target" in limit else 5.0
    attributes = {"is_split": is_split, "full_gradient": lambda self, x: x - optimum}
    problem = type("Lost", (Centers,), attributes)()
    options = {"workers": ag.Ray(restarts=0), "on_open": lambda session: session.leave(0)}
    run = ag.train(problem, "pure", 0.1, **options, **limit)
    assert (run.status, run.missing_workers) == (status, [0])
    assert run.trace.header.stopped_by == next(iter(limit))


@pytest.mark.filterwarnings("ignore:.*workers restart with their state at zero")
def test_restart_before_the_first_message_loses_no_state(fake):
    arrivals = []
    options = {"until_time": 60, "evaluate_every": 0.05, "on_arrival": arrivals.append}
    options["on_evaluation"] = lambda: sum(job.worker == 1 for job in arrivals) > 100

    def restart(session):
        session.leave(1)
        session.join(1)

    run = ag.train(Centers(), "sync+dasha:b=1", 0.3, workers=ag.Ray(), on_open=restart, **options)
    assert run.trace.jobs.fresh.any()
    assert run.model[0] == pytest.approx(5)


def test_worker_that_cannot_start_is_reported(fake):
    def fault(worker, draw):
        if worker == 1:
            raise FileNotFoundError("shard-1")

    problem = Centers(fault)
    with pytest.warns(AsgradWarning), pytest.raises(FileNotFoundError, match="shard-1"):
        ag.train(problem, "pure", 0.1, workers=ag.Ray(), steps=5)
    shared = type("Shared", (Centers,), {"is_split": False})(fault)
    with pytest.warns(AsgradWarning) as caught:
        run = ag.train(shared, "pure", 0.1, workers=ag.Ray(), steps=5)
    assert run.missing_workers == [1]
    assert run.failures == ["worker 1 could not start: FileNotFoundError: shard-1"]
    assert run.failures[0] in str(caught[-1].message)


@pytest.mark.parametrize("method", METHODS)
def test_only_actors_without_gpu_hide_gpus(method, fake, monkeypatch):
    sent, call = [], Handle._call

    def record(self, name, arguments):
        sent.extend(value for value in arguments if isinstance(value, ActorEnvironment))
        return call(self, name, arguments)

    monkeypatch.setattr(Handle, "_call", record)
    for name in ("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES"):
        monkeypatch.setenv(name, "3")
    ag.train(Centers(), method, 0.1, workers=ag.Ray(gpus=[0.5, 0]), steps=2)
    visible = []
    for settings in sent:
        settings._replace(driver="another process").hide_unreserved_gpus()
        visible.append(os.environ["CUDA_VISIBLE_DEVICES"])
    assert visible == ["3", ""]


@pytest.mark.parametrize("method", ["d-psgd", "ad-psgd"])
@pytest.mark.parametrize(("until_time", "wait_timeout"), [(1.0, 300.0), (300.0, 0.1)])
def test_gossip_keeps_its_limits_after_machine_loss(
    method, until_time, wait_timeout, fake, monkeypatch
):
    """Both actors die, and the cluster has no capacity for new ones."""
    monkeypatch.setattr("asgrad.training.decentralized.actor_pool._MIN_GRACE", 0.0)
    monkeypatch.setattr("asgrad.training.missing_workers._MIN_OVERDUE_SECONDS", 0.05)

    def lose_machine(step, now):
        if step == 3 and fake.capacity:
            fake.capacity = 0
            for handle in fake.actors:
                handle.die()

    workers = ag.Ray(wait_timeout=wait_timeout, min_timeout=1.0)
    with pytest.warns(AsgradWarning) as caught:
        run = ag.train(
            Centers(), method, 0.1, workers=workers, until_time=until_time, on_step=lose_machine
        )
    has_timed_out = any("provided no new actor" in failure for failure in run.failures)
    assert has_timed_out == (wait_timeout < until_time), run.failures
    assert run.status == "too few workers"
    assert run.missing_workers != [0, 1]
    assert "(wait_timeout) for a new actor" in str(caught[0].message)
    assert str(caught[-1].message).startswith("train: the run ended ")
    assert_replays(run)
