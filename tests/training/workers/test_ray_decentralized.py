"""Decentralized training on fake and real Ray actors."""

from __future__ import annotations

import os
import re
import sys
import threading
from pathlib import Path

import numpy as np
import pytest
from numpy.testing import assert_array_equal

import asgrad as ag
from asgrad.methods.recipes import parse_recipe
from asgrad.trace.validation import check_tables
from asgrad.training.decentralized.actor import NodeConfig, PairsActor, RoundsActor
from asgrad.training.workers.ray.connection import connect
from asgrad.training.workers.ray.problem_transfer import WorkerCode

sys.path.insert(0, os.path.dirname(__file__))
from fake_ray import Death, FakeRay

from support.waiting import LIMIT

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("Ray")]

N, GAMMA = 4, 0.1
STATUS = Path("/proc/self/status")
NOISY = ag.problems.Quadratic(np.linspace(0.2, 1.0, 6), n_workers=N, heterogeneity=1.0, noise=0.3)


@pytest.fixture
def fake(monkeypatch):
    module = FakeRay()
    monkeypatch.setitem(sys.modules, "ray", module)
    return module


def assert_replays(run: ag.TrainingResult, problem: ag.Problem) -> None:
    """Check that the trace is valid and that its replay reproduces the model."""
    check_tables(run.trace.tables, run.trace.n_workers, "test")
    assert_array_equal(ag.replay(run.trace, problem, GAMMA).models[:, 0], run.model)


@pytest.mark.parametrize(
    "text", ["d-psgd", "dsgt:path", "d2", "detag", "detag-star", "local-gossip:every=3"]
)
def test_actors_match_threads(text, fake):
    arrivals = []
    options = {"workers": ag.Ray(slowdown=[1, 1, 1, 2]), "on_arrival": arrivals.append}
    run = ag.train(NOISY, text, GAMMA, steps=40, **options)
    assert (run.status, run.trace.n_steps) == ("steps", 40)
    assert_replays(run, NOISY)
    assert_array_equal(ag.train(NOISY, text, GAMMA, steps=40).model, run.model)
    assert len(arrivals) == run.trace.n_jobs
    assert not fake.is_initialized()


@pytest.mark.parametrize("encoder", ["top-k:k=2", "quantize:bits=3", "natural", "clip"])
def test_actors_send_compressed_payloads(encoder, fake, monkeypatch):
    """After x_0, each neighbor receives payloads of the declared size."""
    received = []

    class RecordingActor(RoundsActor):
        def receive(self, part, sender, side, message):
            received.append(message)
            super().receive(part, sender, side, message)

    monkeypatch.setattr("asgrad.training.decentralized.ray_rounds.RoundsActor", RecordingActor)
    recipe = f"choco:share=0.2+{encoder}"
    run = ag.train(NOISY, recipe, GAMMA, workers=ag.Ray(), steps=30)
    assert_replays(run, NOISY)
    assert_array_equal(ag.train(NOISY, recipe, GAMMA, steps=30).model, run.model)
    codes = [message for message in received if isinstance(message, bytes)]
    if encoder == "clip":
        assert not codes
    else:
        assert len(received) - len(codes) == 2 * N
        assert {len(code) for code in codes} == {parse_recipe("", recipe).encoder.n_bytes(6, 8)}


def _allocated() -> int:
    """Return the resident anonymous memory of this process in bytes."""
    return 1024 * int(re.search(r"RssAnon:\s+(\d+) kB", STATUS.read_text())[1])


@pytest.mark.skipif(not STATUS.exists(), reason="memory use is read from /proc")
def test_actor_memory_is_independent_of_network_size():
    """Uses the minimum of three measurements, because other code also allocates."""
    problem = ag.problems.Tridiagonal(100_000, n_workers=200)
    recipe = parse_recipe("test", "d-psgd")
    network = ag.graphs.Network.of("ring", 200)
    config = NodeConfig(
        recipe, network, "float64", problem.x0, {}, 0.1, 0, ag.Threads(), 1.0, np.inf
    )
    nodes, growth = [], []
    for number in range(4):
        before = _allocated()
        nodes.append(RoundsActor(number))
        nodes[-1].configure(WorkerCode(problem, config=config), {})
        nodes[-1].prepare(0, {}, 0, problem.x0[None, :, None])
        growth.append(_allocated() - before)
    assert min(growth[1:]) < 10 * problem.x0.nbytes  # the first compiles


def test_dead_actor_is_replaced(fake):
    """All nodes restart from the last evaluation and reach the same model."""
    seen = []

    def callback(step, *_):
        seen.append(step)
        if len(seen) in (3, 6):
            fake.actors[6 - len(seen)].die()
        return len(seen) >= 9

    options = {"workers": ag.Ray(), "evaluate_every": 0.05, "on_evaluation": callback}
    run = ag.train(NOISY, "dsgt", GAMMA, until_time=60.0, **options)
    assert (run.status, len(run.failures)) == ("callback", 2)
    assert len(fake.actors) == N + 2
    assert (np.diff(run.steps) > 0).all()
    assert_array_equal(ag.train(NOISY, "dsgt", GAMMA, steps=run.trace.n_steps).model, run.model)
    assert_replays(run, NOISY)


def test_frozen_actor_times_out(fake, monkeypatch):
    thawed, first = threading.Event(), []
    gave_up = []

    class FreezingActor(RoundsActor):
        """The first actor to pass step 10 stops responding."""

        def report(self, n_steps):
            if n_steps > 10 and not first:
                first.append(self)
                if not thawed.wait(LIMIT):
                    gave_up.append(self)
            return super().report(n_steps)

    monkeypatch.setattr("asgrad.training.decentralized.ray_rounds.RoundsActor", FreezingActor)
    monkeypatch.setattr("asgrad.training.decentralized.ray_rounds._GRACE", 0.0)
    workers = ag.Ray(min_timeout=1.0)
    try:
        run = ag.train(NOISY, "d-psgd", GAMMA, workers=workers, steps=1000, evaluate_every=None)
    finally:
        thawed.set()
    assert not gave_up
    assert run.status == "steps"
    assert "no answer within 1 s" in run.failures[0]
    assert_replays(run, NOISY)


def test_dropped_payloads_match_threads(fake):
    recipe = "choco:share=0.2+top-k:k=2+drops:0.3"
    run = ag.train(NOISY, recipe, GAMMA, workers=ag.Ray(), steps=30)
    assert_array_equal(ag.train(NOISY, recipe, GAMMA, steps=30).model, run.model)


def test_repeated_actor_deaths_end_run(fake):

    def callback(step, *_):
        for actor in fake.actors[-N:]:
            actor.die()

    options = {"workers": ag.Ray(restarts=1), "evaluate_every": 0.02, "on_evaluation": callback}
    run = ag.train(NOISY, "d-psgd", GAMMA, until_time=30.0, **options)
    assert run.status == "too few workers"
    assert_replays(run, NOISY)


class FailingProblem(ag.Problem):
    """f_i(x) = ‖x − i‖²/2. Worker 1 can be made to fail from draw 7 on."""

    n_workers, dim, what = N, 3, None
    is_split = False  # so that runs continue without a worker whose gradients fail

    def gradient(self, x, worker, draw=0, rng=None):
        """x − i."""
        if worker == 1 and draw >= 7 and self.what == "raises":
            raise ZeroDivisionError("a mistake")
        return x - worker if worker != 1 or draw < 7 or self.what is None else np.nan * x

    def loss(self, x):
        """‖x‖²/2."""
        return float(x @ x) / 2

    def full_gradient(self, x):
        """x."""
        return x


@pytest.mark.parametrize(("what", "status"), [("raises", "too few workers"), ("nan", "diverged")])
def test_failing_gradient_ends_run(what, status, fake):
    problem = FailingProblem()
    problem.what = what
    run = ag.train(problem, "d-psgd", GAMMA, workers=ag.Ray(), steps=50)
    assert run.status == status
    assert all(failure.startswith("worker 1, draw 7: ") for failure in run.failures)
    assert run.trace.n_steps <= 7
    assert_replays(run, FailingProblem())


@pytest.mark.parametrize("text", ["d-psgd", "ad-psgd"])
def test_failing_gradient_with_own_data_raises_its_exception(text, fake):
    problem = FailingProblem()
    problem.what, problem.is_split = "raises", True
    with pytest.raises(ZeroDivisionError, match="a mistake"):
        ag.train(problem, text, GAMMA, workers=ag.Ray(), until_time=LIMIT)


def test_exception_that_cannot_be_sent_is_described(fake):
    class Locked(FailingProblem):
        is_split = True

        def gradient(self, x, worker, draw=0, rng=None):
            if draw:
                raise KeyError(threading.Lock())
            return x

    with pytest.raises(ag.AsgradError, match=r"worker \d failed: KeyError"):
        ag.train(Locked(), "d-psgd", GAMMA, workers=ag.Ray(), steps=50)


@pytest.mark.parametrize("text", ["dsgt", "ad-psgd"])
def test_resume_from_threads_on_actors(text, fake, tmp_path):
    pytest.importorskip("safetensors")
    for steps, workers in ((30, ag.Threads()), (60, ag.Ray()), (90, ag.Ray())):
        run = ag.train(
            NOISY, text, GAMMA, steps=steps, workers=workers, resume=steps > 30,
            checkpoints=ag.Checkpoints(tmp_path),
        )  # fmt: skip
    assert run.trace.n_steps == 90
    if text == "dsgt":
        assert_array_equal(ag.train(NOISY, text, GAMMA, steps=90).model, run.model)
    assert_replays(run, NOISY)


def test_pairwise_actors_are_replaced(fake):
    """The other nodes do not roll back, and no step is reported twice."""
    steps = []

    def callback(step, now):
        steps.append(step)
        if step in (20, 40, 60):
            fake.actors[step // 20].die()

    run = ag.train(
        NOISY, "ad-psgd", GAMMA, workers=ag.Ray(), until_time=60.0, evaluate_every=0.01,
        on_step=callback, on_evaluation=lambda *_: len(fake.actors) >= N + 3,
    )  # fmt: skip
    assert run.trace.header.stopped_by == "callback"  # the last actor may not be back yet
    assert (len(run.failures), run.trace.summary.n_lost) == (3, 0)
    assert steps == list(range(run.trace.n_steps))
    assert_replays(run, NOISY)


class DiesWhileAveraging(PairsActor):
    """An actor that dies during pairwise averaging, once or always from step 50 on."""

    always = False
    deaths = iter([True])  # shared, so that only one of two concurrent actors dies

    def average_with(self, turn, *models):
        if turn.step >= 50 and (self.always or next(DiesWhileAveraging.deaths, False)):
            raise Death
        return super().average_with(turn, *models)


@pytest.mark.parametrize(("always", "wait_timeout"), [(False, 60.0), (True, 60.0), (True, 1e-9)])
def test_actor_dies_while_averaging(always, wait_timeout, fake, monkeypatch, tmp_path):
    """The replacement repeats the job. If it also dies, the run ends and can be resumed."""
    pytest.importorskip("safetensors")
    monkeypatch.setattr(DiesWhileAveraging, "always", always)
    monkeypatch.setattr(DiesWhileAveraging, "deaths", iter([True]))
    monkeypatch.setattr("asgrad.training.decentralized.ray_pairs.PairsActor", DiesWhileAveraging)
    options = {"steps": 200, "checkpoints": ag.Checkpoints(tmp_path)}
    workers = ag.Ray(restarts=1, wait_timeout=wait_timeout)
    run = ag.train(NOISY, "ad-psgd", GAMMA, workers=workers, **options)
    assert_replays(run, NOISY)
    if not always:
        assert run.trace.header.stopped_by == "steps"  # the actor may not be back yet
        assert (run.trace.n_steps, len(run.failures)) == (200, 1)
        return
    assert run.status == "too few workers"
    assert run.trace.n_steps == run.steps[-1] <= 50
    assert run.trace.n_steps == 50 or wait_timeout < 1
    assert run.failures[-1].startswith("Ray: models were lost, and recovered up to step ")
    run = ag.train(NOISY, "ad-psgd", GAMMA, workers=ag.Threads(), resume=True, **options)
    assert (run.status, run.trace.n_steps) == ("steps", 200)
    assert_replays(run, NOISY)


def test_failed_replacement_is_requested_once(fake, monkeypatch):

    class FailsToRestart(DiesWhileAveraging):
        def prepare(self):
            if len(fake.actors) > N:
                raise OSError("no such file")
            super().prepare()

    monkeypatch.setattr(DiesWhileAveraging, "deaths", iter([True]))
    monkeypatch.setattr("asgrad.training.decentralized.ray_pairs.PairsActor", FailsToRestart)
    run = ag.train(NOISY, "ad-psgd", GAMMA, workers=ag.Ray(), steps=500)
    assert (run.status, len(fake.actors)) == ("too few workers", N + 1)
    assert "could not start: OSError: no such file" in run.failures[1]
    assert run.trace.n_steps >= 50
    assert_replays(run, NOISY)


def test_pairwise_run_continues_without_failed_worker(fake):
    tries, is_dead = [], threading.Event()

    class BlockingProblem(FailingProblem):
        """Holds the other workers back until worker 1 is dropped."""

        what = "raises"

        def gradient(self, x, worker, draw=0, rng=None):
            """x − i."""
            if worker == 1 and draw == 7:
                tries.append(draw)
                if len(tries) == 4:
                    is_dead.set()
            elif worker != 1 and draw == 20:
                is_dead.wait(60)
            return super().gradient(x, worker, draw, rng)

    run = ag.train(BlockingProblem(), "ad-psgd:complete", GAMMA, workers=ag.Ray(), steps=500)
    assert (run.status, run.trace.n_steps, len(run.failures)) == ("steps", 500, 4)
    assert all(
        failure == "worker 1, draw 7: ZeroDivisionError: a mistake" for failure in run.failures
    )
    assert run.trace.absences.worker.tolist() == [1]
    assert_replays(run, FailingProblem())


@pytest.mark.long
def test_killed_process_is_replaced_on_real_ray(tmp_path, monkeypatch):
    """In rounds, neighbors wait for the replacement. In pairs, they continue."""
    ray = pytest.importorskip("ray")
    ray.cloudpickle.register_pickle_by_value(sys.modules[__name__])

    class Three(FailingProblem):
        n_workers = 3

    class Dies(Three):
        """Worker 2 dies once. Its replacement creates a marker file."""

        def __init__(self, sign):
            self.sign = sign

        def gradient(self, x, worker, draw=0, rng=None):
            """x − i."""
            if (worker, draw) == (2, 5) and not self.sign.exists():
                self.sign.mkdir()
                os.kill(os.getpid(), 9)
            if (worker, draw) == (2, 6):
                (self.sign / "replaced").touch()
            return super().gradient(x, worker, draw, rng)

    connection = connect(ray, None, 3)  # shared by both runs
    try:
        options = {"workers": ag.Ray(wait_timeout=600.0), "steps": 50}
        rounds = ag.train(Dies(tmp_path / "rounds"), "d-psgd", GAMMA, **options)
        sign = tmp_path / "pairs"
        options = {
            "workers": ag.Ray(wait_timeout=600.0),
            "until_time": 300.0,
            "evaluate_every": 0.1,
        }
        options["on_evaluation"] = lambda *_: (sign / "replaced").exists()
        pairs = ag.train(Dies(sign), "ad-psgd", GAMMA, **options)
    finally:
        connection.close()
    assert (rounds.status, rounds.trace.n_steps, len(rounds.failures)) == ("steps", 50, 1)
    assert_array_equal(ag.train(Three(), "d-psgd", GAMMA, steps=50).model, rounds.model)
    assert (pairs.status, len(pairs.failures)) == ("callback", 1)
    for run in (rounds, pairs):
        assert_replays(run, Three())
