"""In-place and parallel steps give the same bits as a replay, in constant memory."""

from __future__ import annotations

import threading
import tracemalloc
from collections import deque

import numpy as np
import pytest

import asgrad as ag
from asgrad.problems.fingerprint import hash_arrays
from asgrad.training.server import updates
from asgrad.training.workers.base import Arrival, Session, Workers
from asgrad.training.workers.computation import make_computation

pytestmark = pytest.mark.slow

DIM = 3 * 4096 + 1029  # several slices, and a partial block


class Copying(Workers):
    """Workers that compute a gradient within `submit`, and deliver in order."""

    reads_current_model = True

    def open(self, context):
        return CopyingSession(context)


class CopyingSession(Session):
    def __init__(self, context):
        self.context, self.arrivals = context, deque()

    def submit(self, job, x):
        gradient, job.start_time = np.empty_like(x), self.context.clock()
        make_computation(self.context, job.worker)(x, job.draw, gradient, job.work)
        self.arrivals.append(Arrival(job, gradient))
        return True

    def wait(self, until):
        return [self.arrivals.popleft()] if self.arrivals else []

    def close(self):
        pass


class Bowl(ag.Problem):
    """f_i(x) = ‖x‖²/2 − (i + 1) Σ x_j."""

    dtype, evaluates_gradient = "float32", False

    def __init__(self, n_workers=3, dim=DIM):
        self.n_workers, self.dim = n_workers, dim

    @property
    def x0(self):
        return np.random.default_rng(0).standard_normal(self.dim, np.float32)

    def fingerprint_inputs(self):
        return {}

    def gradient(self, x, worker, draw=0, rng=None):
        return x - (worker + 1)

    def loss(self, x):
        return float(x[0])


@pytest.fixture
def large(monkeypatch):
    """Treat every model as large."""
    monkeypatch.setattr(updates, "LARGE", 1)
    monkeypatch.setattr("asgrad._base.parallel.LARGE", 1)


def assert_replays(run, problem):
    replayed = ag.replay(run.trace, problem, 0.1, evaluations=0)
    assert replayed.models[:, 0].tobytes() == run.model.tobytes()


@pytest.mark.parametrize("workers", [Copying(), ag.Virtual("normal")], ids=["in place", "versions"])
@pytest.mark.parametrize(
    "recipe",
    [
        "pure",
        "pure+heavy-ball+polynomial",
        "pure+delayed-nesterov+download:format=bf16",
        "pure+amsgrad:max_delay=1",
        "pure+adam:weight_decay=0.1,decoupled=true",
        "pure+nesterov:weight_decay=0.1",
        "pure+nesterov:weight_decay=0.1+download",
        "pure+delay-compensation",
        "rennala:batch=3+adam+download",
        "ace+nesterov",
        "rounds:steps=1+nesterov+download",
        "rounds:steps=1+download:format=int2",
    ],
)
def test_parallel_steps_match_replay(recipe, workers, large):
    run = ag.train(Bowl(), recipe, 0.1, workers=workers, steps=9, evaluate_every=None)
    assert_replays(run, Bowl())
    assert not (run.trace.jobs.fate == ag.trace.JobStatus.LOST).any()


@pytest.mark.parametrize("is_large", [False, True])
@pytest.mark.parametrize("method", ["pure", "buffered:size=2", "rounds:steps=1"])
def test_resumed_run_matches_replay(method, is_large, request, tmp_path):
    if is_large:
        request.getfixturevalue("large")
    checkpoints = ag.Checkpoints(tmp_path, steps=1)
    for jobs in (5, 10, 17):
        run = ag.train(
            Bowl(), f"{method}+nesterov+download", 0.1, workers=Copying(), jobs=jobs,
            checkpoints=checkpoints, resume=checkpoints.has_checkpoint,
        )  # fmt: skip
    assert_replays(run, Bowl())
    assert run.loss[[0, -1]].tolist() == [Bowl().x0[0], run.model[0]]


def test_other_workers_resume_an_in_place_run(tmp_path):
    checkpoints = ag.Checkpoints(tmp_path)
    ag.train(Bowl(), "pure", 0.1, workers=Copying(), steps=5, checkpoints=checkpoints)
    assert_replays(
        ag.train(Bowl(), "pure", 0.1, steps=12, checkpoints=checkpoints, resume=True), Bowl()
    )


def test_float32_x0_has_the_float64_hash():
    problem = Bowl(dim=70_000)
    run = ag.train(problem, "pure", 0.1, workers=Copying(), steps=0)
    assert run.settings["x0"] == hash_arrays([problem.x0.astype(np.float64)])


def make_updater(n_workers=2):
    problem, recipe = Bowl(n_workers), ag.methods.recipes.parse_recipe("test", "pure+download")
    init = recipe.method.begin(n_workers, 0)
    return updates.ModelUpdater(problem, recipe, init, problem.x0, 1.0, "float32", {}, 0, Copying())


def take_step(updater):
    updater.add_row(-1, 1.0, gradient=np.linspace(0, 1, DIM, dtype=np.float32)[:, None].copy())
    updater.step()


def test_payloads_rebuild_the_model(large):
    updater, x = make_updater(), Bowl().x0
    updater.on_step = lambda: ag.methods.parts.encoders.wire_formats.add_decoded(
        "int8", updater.download_payload, x
    )
    for _ in range(3):
        take_step(updater)
    np.testing.assert_array_equal(x, updater.model(3)[:, 0])
    assert updater.holds(3)
    assert not updater.holds(2)


def test_step_waits_for_lent_checkpoint(large):
    updater = make_updater()
    with updater.snapshot([]).borrow() as arrays:
        assert np.shares_memory(arrays["models"], updater.model(0))
        stepping = threading.Thread(target=take_step, args=(updater,))
        stepping.start()
        stepping.join(0.2)
        np.testing.assert_array_equal(arrays["models"].ravel(), Bowl().x0)
    stepping.join()
    assert updater.n_steps == 1


def test_memory_does_not_depend_on_workers():
    sizes = []
    for n_workers in (2, 2, 200):  # the first loads the kernels
        tracemalloc.start()
        updater = make_updater(n_workers)
        for step in range(5):
            updater.hold(step)
            take_step(updater)
        sizes.append(tracemalloc.get_traced_memory()[0] / (4 * DIM))
        tracemalloc.stop()
    assert sizes[2] < sizes[1] + 0.5
