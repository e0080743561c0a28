"""Nodes that are actors: on a stand-in for Ray, and on Ray itself."""

from __future__ import annotations

import os
import re
import sys
import threading
import time
from importlib.util import find_spec
from pathlib import Path

import numpy as np
import pytest
from numpy.testing import assert_array_equal

import asgrad as ag
from asgrad.recipes import parse_recipe
from asgrad.trace.validation import check
from asgrad.training.decentralized.actor import NodeConfig, PairsActor, RoundsActor
from asgrad.training.workers.ray.connection import connect

sys.path.insert(0, os.path.dirname(__file__))
from fake_ray import Death, FakeRay

pytestmark = pytest.mark.xdist_group("Ray")

N, GAMMA = 4, 0.1
STATUS = Path("/proc/self/status")
NOISY = ag.problems.Quadratic(np.linspace(0.2, 1.0, 6), n_workers=N, heterogeneity=1.0, noise=0.3)


@pytest.fixture
def fake(monkeypatch):
    """The stand-in for Ray."""
    module = FakeRay()
    monkeypatch.setitem(sys.modules, "ray", module)
    return module


def replays(run: ag.TrainingResult, problem: ag.Problem) -> None:
    """Check that the trace is sound, and gives back the model."""
    check(run.trace.tables, run.trace.n_workers, "test")
    assert_array_equal(ag.replay(run.trace, problem, GAMMA).models[:, 0], run.model)


@pytest.mark.parametrize("text", ["d-psgd", "dsgt:path", "d2", "detag", "local-gossip:every=3"])
def test_actors_compute_what_threads_do(text, fake):
    """Bit for bit."""
    came = []
    options = {"workers": ag.Ray(slowdown=[1, 1, 1, 2]), "on_arrival": came.append}
    run = ag.train(NOISY, text, GAMMA, steps=40, **options)
    assert (run.status, run.trace.n_steps) == ("steps", 40)
    replays(run, NOISY)
    assert_array_equal(ag.train(NOISY, text, GAMMA, steps=40).model, run.model)
    assert len(came) == run.trace.n_jobs
    assert not fake.is_initialized()


@pytest.mark.parametrize("encoder", ["top-k:k=2", "quantize:bits=3", "natural", "clip"])
def test_actors_send_codes(encoder, fake, monkeypatch):
    """Of how models change, as long as declared, once each neighbour of the ring has heard x_0."""
    heard = []

    class Hears(RoundsActor):
        """Notes down what it is told."""

        def receive(self, part, sender, side, told):
            """See above."""
            heard.append(told)
            super().receive(part, sender, side, told)

    monkeypatch.setattr("asgrad.training.decentralized.ray_rounds.RoundsActor", Hears)
    recipe = f"choco:share=0.2+{encoder}"
    run = ag.train(NOISY, recipe, GAMMA, workers=ag.Ray(), steps=30)
    replays(run, NOISY)
    assert_array_equal(ag.train(NOISY, recipe, GAMMA, steps=30).model, run.model)
    codes = [told for told in heard if isinstance(told, bytes)]
    if encoder == "clip":
        assert not codes
    else:
        assert len(heard) - len(codes) == 2 * N
        assert {len(code) for code in codes} == {parse_recipe("", recipe).encoder.n_bytes(6, 8)}


def _allocated() -> int:
    """Return how many bytes this process has written to, pages of files left out."""
    return 1024 * int(re.search(r"RssAnon:\s+(\d+) kB", STATUS.read_text())[1])


@pytest.mark.skipif(not STATUS.exists(), reason="it is Linux that says how much memory is in use")
def test_an_actor_has_room_for_itself_and_its_neighbours():
    """200 models of 0.8 MB; a node of D-PSGD has two of its own, and copies of them.

    The least of three, since what else goes on in the process takes memory as well.
    """
    problem = ag.problems.Tridiagonal(100_000, n_workers=200)
    recipe = parse_recipe("test", "d-psgd")
    network = ag.graphs.Network.of("ring", 200)
    asked = NodeConfig(recipe, network, "float64", problem.x0, {}, 0.1, 0, ag.Threads(), 1.0, np.inf)
    nodes, taken = [], []
    for number in range(4):
        before = _allocated()
        nodes.append(RoundsActor(number, asked))
        nodes[-1].prepare(problem, 0, {}, 0, problem.x0[None, :, None])
        taken.append(_allocated() - before)
    assert min(taken[1:]) < 10 * problem.x0.nbytes  # the first compiles


def test_an_actor_that_dies_has_an_heir(fake):
    """All go on from where the run was last looked at, and come to the same."""
    seen = []

    def look(step, *_):
        seen.append(step)
        if len(seen) in (3, 6):
            fake.actors[6 - len(seen)].die()

    options = {"workers": ag.Ray(), "evaluate_every": 0.05, "on_evaluation": look}
    run = ag.train(NOISY, "dsgt", GAMMA, steps=1500, **options)
    assert (run.status, run.trace.n_steps, len(run.failures)) == ("steps", 1500, 2)
    assert len(fake.actors) == N + 2
    assert (np.diff(run.steps) > 0).all()
    assert_array_equal(ag.train(NOISY, "dsgt", GAMMA, steps=1500).model, run.model)
    replays(run, NOISY)


def test_an_actor_that_is_frozen_is_given_up_at_its_deadline(fake, monkeypatch):
    """It cannot say so itself; a first job might take an hour."""
    thawed, first = threading.Event(), []

    class Freezes(RoundsActor):
        """The first that has come so far answers no more."""

        def report(self, n_steps):
            """See above."""
            if n_steps > 10 and not first:
                first.append(self)
                thawed.wait(60)
            return super().report(n_steps)

    monkeypatch.setattr("asgrad.training.decentralized.ray_rounds.RoundsActor", Freezes)
    monkeypatch.setattr("asgrad.training.decentralized.ray_rounds._GRACE", 0.0)
    workers, began = ag.Ray(min_timeout=1.0), time.monotonic()
    try:
        run = ag.train(NOISY, "d-psgd", GAMMA, workers=workers, steps=1000, evaluate_every=None)
    finally:
        thawed.set()
    assert time.monotonic() - began < 50
    assert run.status == "steps"
    assert "no answer within 1 s" in run.failures[0]
    replays(run, NOISY)


def test_codes_of_messages_that_are_lost_travel_too(fake):
    recipe = "choco:share=0.2+top-k:k=2+drops:0.3"
    run = ag.train(NOISY, recipe, GAMMA, workers=ag.Ray(), steps=30)
    assert_array_equal(ag.train(NOISY, recipe, GAMMA, steps=30).model, run.model)


def test_actors_that_die_again_and_again_end_the_run(fake):
    """After `restarts` of one; what was looked at last is there."""

    def look(step, *_):
        for actor in fake.actors[-N:]:
            actor.die()

    options = {"workers": ag.Ray(restarts=1), "evaluate_every": 0.02, "on_evaluation": look}
    run = ag.train(NOISY, "d-psgd", GAMMA, until_time=30.0, **options)
    assert run.status == "too few workers"
    replays(run, NOISY)


class Breaks(ag.Problem):
    """f_i(x) = ‖x − i‖²/2; worker 1 never comes beyond its seventh gradient."""

    n_workers, dim, what = N, 3, None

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
def test_a_gradient_that_fails_ends_the_run(what, status, fake):
    """After it was tried again; the others cannot know."""
    problem = Breaks()
    problem.what = what
    run = ag.train(problem, "d-psgd", GAMMA, workers=ag.Ray(), steps=50)
    assert run.status == status
    assert all(why.startswith("worker 1, draw 7: ") for why in run.failures)
    assert run.trace.n_steps <= 7
    replays(run, Breaks())


@pytest.mark.parametrize("text", ["dsgt", "ad-psgd"])
def test_a_run_in_parts(text, fake, tmp_path):
    """On threads first, then on actors: their settings are the same, and so are rounds."""
    pytest.importorskip("safetensors")
    for steps, workers in ((30, ag.Threads()), (60, ag.Ray()), (90, ag.Ray())):
        run = ag.train(
            NOISY, text, GAMMA, steps=steps, workers=workers, resume=steps > 30,
            checkpoints=ag.Checkpoints(tmp_path),
        )  # fmt: skip
    assert run.trace.n_steps == 90
    if text == "dsgt":
        assert_array_equal(ag.train(NOISY, text, GAMMA, steps=90).model, run.model)
    replays(run, NOISY)


def test_pairs_of_actors_that_die_have_heirs(fake):
    """Who take up what was under way; nobody else goes back, and no step is told twice."""
    told = []

    def look(step, now):
        told.append(step)
        if step in (20, 40, 60):
            fake.actors[step // 20].die()

    run = ag.train(
        NOISY, "ad-psgd", GAMMA, workers=ag.Ray(), until_time=60.0, evaluate_every=0.01,
        on_step=look, on_evaluation=lambda *_: len(fake.actors) >= N + 3,
    )  # fmt: skip
    assert (run.status, len(run.failures), run.trace.summary.n_lost) == ("callback", 3, 0)
    assert told == list(range(run.trace.n_steps))
    replays(run, NOISY)


class DiesAsItMeets(PairsActor):
    """An actor whose process ends in the midst of a meeting, once, or always from a step on."""

    always = False
    deaths = iter([True])  # two that meet at once may not both die of one

    def average_with(self, turn, *models):
        """See above."""
        if turn.step >= 50 and (self.always or next(DiesAsItMeets.deaths, False)):
            raise Death
        return super().average_with(turn, *models)


@pytest.mark.parametrize(("always", "wait_timeout"), [(False, 60.0), (True, 60.0), (True, 1e-9)])
def test_an_actor_that_dies_as_it_meets(always, wait_timeout, fake, monkeypatch, tmp_path):
    """Its heir computes its gradient again, and meets; if none can, the run ends with the steps
    before, as far as there is patience to take them again, and goes on from there."""
    pytest.importorskip("safetensors")
    monkeypatch.setattr(DiesAsItMeets, "always", always)
    monkeypatch.setattr(DiesAsItMeets, "deaths", iter([True]))
    monkeypatch.setattr("asgrad.training.decentralized.ray_pairs.PairsActor", DiesAsItMeets)
    options = {"steps": 200, "checkpoints": ag.Checkpoints(tmp_path)}
    workers = ag.Ray(restarts=1, wait_timeout=wait_timeout)
    run = ag.train(NOISY, "ad-psgd", GAMMA, workers=workers, **options)
    replays(run, NOISY)
    if not always:
        assert (run.status, run.trace.n_steps, len(run.failures)) == ("steps", 200, 1)
        return
    assert run.status == "too few workers"
    assert run.trace.n_steps == run.steps[-1] <= 50
    assert run.trace.n_steps == 50 or wait_timeout < 1
    assert run.failures[-1].startswith("Ray: models are lost, and known up to step ")
    run = ag.train(NOISY, "ad-psgd", GAMMA, workers=ag.Threads(), resume=True, **options)
    assert (run.status, run.trace.n_steps) == ("steps", 200)
    replays(run, NOISY)


def test_an_heir_that_cannot_start(fake, monkeypatch):
    """Is asked for once: others may wait for both that were to meet."""

    class HasNoHeir(DiesAsItMeets):
        """Whose problem cannot be loaded again."""

        def prepare(self, problem):
            """See above."""
            if len(fake.actors) > N:
                raise OSError("no such file")
            super().prepare(problem)

    monkeypatch.setattr(DiesAsItMeets, "deaths", iter([True]))
    monkeypatch.setattr("asgrad.training.decentralized.ray_pairs.PairsActor", HasNoHeir)
    run = ag.train(NOISY, "ad-psgd", GAMMA, workers=ag.Ray(), steps=500)
    assert (run.status, len(fake.actors)) == ("too few workers", N + 1)
    assert "could not start: OSError: no such file" in run.failures[1]
    assert run.trace.n_steps >= 50
    replays(run, NOISY)


def test_pairs_of_actors_go_on_without_one(fake):
    """Whose gradient fails whoever computes it; its last model still counts where it had a part."""
    tries, gone = [], threading.Event()

    class Waits(Breaks):
        """The others have many steps left when worker 1 is given up."""

        what = "raises"

        def gradient(self, x, worker, draw=0, rng=None):
            """x − i."""
            if worker == 1 and draw == 7:
                tries.append(draw)
                if len(tries) == 4:
                    gone.set()
            elif worker != 1 and draw == 20:
                gone.wait(60)
            return super().gradient(x, worker, draw, rng)

    run = ag.train(Waits(), "ad-psgd:complete", GAMMA, workers=ag.Ray(), steps=500)
    assert (run.status, run.trace.n_steps, len(run.failures)) == ("steps", 500, 4)
    assert all(why == "worker 1, draw 7: ZeroDivisionError: a mistake" for why in run.failures)
    assert run.trace.absences.worker.tolist() == [1]
    replays(run, Breaks())


def test_a_process_that_is_killed(tmp_path, monkeypatch):
    """On Ray itself: in rounds its neighbours wait for the heir, in pairs they go on."""
    if find_spec("ray") is None:
        pytest.skip("Ray is not installed")
    import ray

    ray.cloudpickle.register_pickle_by_value(sys.modules[__name__])

    class Three(Breaks):
        """Fewer processes."""

        n_workers = 3

    class Dies(Three):
        """Worker 2 dies, once; its heir leaves a sign when it has gone on."""

        def __init__(self, sign):
            self.sign = sign

        def gradient(self, x, worker, draw=0, rng=None):
            """x − i."""
            if (worker, draw) == (2, 5) and not self.sign.exists():
                self.sign.mkdir()
                os.kill(os.getpid(), 9)
            if (worker, draw) == (2, 6):
                (self.sign / "heir").touch()
            return super().gradient(x, worker, draw, rng)

    connection = connect(ray, None, 3)  # for both
    try:
        options = {"workers": ag.Ray(wait_timeout=600.0), "steps": 50}
        rounds = ag.train(Dies(tmp_path / "rounds"), "d-psgd", GAMMA, **options)
        sign = tmp_path / "pairs"
        options = {
            "workers": ag.Ray(wait_timeout=600.0),
            "until_time": 300.0,
            "evaluate_every": 0.1,
        }
        options["on_evaluation"] = lambda *_: (sign / "heir").exists()
        pairs = ag.train(Dies(sign), "ad-psgd", GAMMA, **options)
    finally:
        connection.close()
    assert (rounds.status, rounds.trace.n_steps, len(rounds.failures)) == ("steps", 50, 1)
    assert_array_equal(ag.train(Three(), "d-psgd", GAMMA, steps=50).model, rounds.model)
    assert (pairs.status, len(pairs.failures)) == ("callback", 1)
    for run in (rounds, pairs):
        replays(run, Three())
