"""Checkpointing and resuming shared-memory runs."""

from __future__ import annotations

import os
import signal
import threading
import time

import numpy as np
import pytest

import asgrad as ag
from asgrad.errors import GradientError
from asgrad.trace import JobStatus
from asgrad.trace.validation import check_tables
from asgrad.training.checkpoint import list_checkpoints, load_checkpoint
from asgrad.training.evaluation import Evaluator
from support.counting_problem import Counting

pytestmark = pytest.mark.slow

pytest.importorskip("safetensors")

SCHEMES = [
    "hogwild", "atomic", "assm", "locked", "leashed", "leashed:max_retries=0",
    "passm:alternate=true", "lap:groups=1,partial=true", "downpour",
]  # fmt: skip


def softmax(n_workers: int = 2) -> ag.Problem:
    return ag.problems.Softmax("digits", n_workers=n_workers, batch=8)


def in_parts(folder, problem, recipe, scheme, ends, **options):
    """Train up to each step count in `ends`, resuming in between."""
    workers = ag.SharedMemory(scheme=scheme)
    for n, steps in enumerate(ends):
        run = ag.train(
            problem, recipe, 0.05, workers=workers, steps=steps,
            checkpoints=ag.Checkpoints(folder), resume=n > 0, **options,
        )  # fmt: skip
    return run


@pytest.mark.parametrize("scheme", SCHEMES)
def test_resumed_single_thread_matches_uninterrupted_run(scheme, tmp_path):
    recipe = "pure+private-momentum:0.5"
    run = in_parts(tmp_path, softmax(1), recipe, scheme, [23, 24, 60])
    uninterrupted = ag.train(
        softmax(1), recipe, 0.05, workers=ag.SharedMemory(1, scheme=scheme), steps=60
    )
    np.testing.assert_array_equal(run.model, uninterrupted.model)
    assert run.trace.n_steps == run.trace.n_jobs == 60
    assert run.steps.tolist() == [0, 23, 24, 60]


@pytest.mark.parametrize("scheme", ["locked", "leashed", "leashed:max_retries=0"])
@pytest.mark.parametrize("recipe", ["pure+polynomial", "pure+top-k:share=0.1,feedback=true"])
def test_resumed_run_replays_bit_for_bit(scheme, recipe, tmp_path, monkeypatch):
    monkeypatch.setattr(
        "asgrad.training.checkpoint_log._MIN_SEGMENT_EVENTS", 500
    )  # several segments
    run = in_parts(tmp_path, softmax(), recipe, scheme, range(300, 3000, 300))
    check_tables(run.trace.tables, 2, scheme)
    jobs = run.trace.jobs
    assert len(set(zip(jobs.worker.tolist(), jobs.draw.tolist(), strict=True))) == run.trace.n_jobs
    assert (jobs.fate == JobStatus.IN_FLIGHT).sum() <= 2
    repeated = ag.replay(run.trace, softmax(), 0.05)
    np.testing.assert_array_equal(repeated.models[:, 0], run.model)


class TooLate(ag.Problem):
    """f(x) = ‖x‖²/2, where worker 1 starts before the first step and ends after the last."""

    dim, n_workers, x0 = 3, 2, np.arange(1.0, 4.0)

    def __init__(self):
        self.threads, self.both = [None, None], threading.Barrier(2)

    def gradient(self, x, worker, draw=0, rng=None):
        self.threads[worker] = threading.current_thread()
        self.both.wait()
        if worker == 1:
            self.threads[0].join()
        return x

    def loss(self, x):
        return float(x @ x) / 2

    def full_gradient(self, x):
        return x


@pytest.mark.parametrize("scheme", ["locked", "leashed"])
def test_late_job_stays_in_flight_with_encoder(scheme):
    run = ag.train(
        TooLate(), "pure+top-k:k=1,feedback=true", 0.05, workers=ag.SharedMemory(scheme=scheme),
        steps=1, evaluate_every=None,
    )  # fmt: skip
    assert run.trace.jobs.fate.tolist() == [JobStatus.APPLIED, JobStatus.IN_FLIGHT]


@pytest.mark.parametrize("scheme", ["atomic", "assm", "locked", "leashed", "leashed:max_retries=0"])
def test_no_update_is_lost_during_pauses(scheme, tmp_path):
    checkpoints = ag.Checkpoints(tmp_path, steps=1, keep=100)
    run = ag.train(
        Counting(500), "pure", 1.0, workers=ag.SharedMemory(scheme=scheme), jobs=10**9,
        evaluate_every=0.001, checkpoints=checkpoints,
        on_evaluation=lambda **_: len(list(tmp_path.glob("step-*"))) > 3,
    )  # fmt: skip
    assert run.status == "callback"
    assert (run.model == -run.trace.n_steps).all()
    for folder in list_checkpoints(tmp_path):
        state, metadata = load_checkpoint(folder)
        assert (state["models"] == -metadata["step"]).all()


def test_group_copies_survive_resume(tmp_path):
    problem, workers = Counting(50), ag.SharedMemory(scheme="lap:every=1000")
    for steps in (700, 1500):
        run = ag.train(
            problem, "pure", 1.0, workers=workers, steps=steps, evaluate_every=None,
            checkpoints=ag.Checkpoints(tmp_path), resume=steps > 700,
        )  # fmt: skip
    np.testing.assert_allclose(run.model, -750, rtol=1e-12)  # the mean of two copies


def test_limits_count_from_original_start(tmp_path):
    options = {"workers": ag.SharedMemory(), "checkpoints": ag.Checkpoints(tmp_path)}
    ag.train(softmax(), "pure", 0.05, jobs=500, **options)
    run = ag.train(softmax(), "pure", 0.05, jobs=800, resume=True, **options)
    arrived = np.isin(run.trace.jobs.fate, (JobStatus.APPLIED, JobStatus.DROPPED))
    assert (arrived.sum(), run.status) == (800, "jobs")
    for limit in ({"jobs": 600}, {"steps": 600}):
        repeated = ag.train(softmax(), "pure", 0.05, resume=True, **limit, **options)
        assert (repeated.status, repeated.trace.n_steps) == (next(iter(limit)), run.trace.n_steps)
        np.testing.assert_array_equal(repeated.model, run.model)


class Breaks(ag.Problem):
    """f(x) = ‖x‖²/2 that raises each of the given exceptions once, at draw 20."""

    dim, n_workers = 3, 2

    def __init__(self, *mistakes):
        self.mistakes = list(mistakes)

    @property
    def x0(self):
        return np.ones(3)

    def gradient(self, x, worker, draw=0, rng=None):
        if draw == 20 and self.mistakes:
            raise self.mistakes.pop()
        return x

    def loss(self, x):
        return float(x @ x) / 2

    def full_gradient(self, x):
        return x


def test_gradient_exception_leaves_resumable_checkpoint(tmp_path):
    problem, checkpoints = Breaks(ZeroDivisionError("a mistake")), ag.Checkpoints(tmp_path)
    options = {"workers": ag.SharedMemory(), "steps": 100, "checkpoints": checkpoints}
    with pytest.raises(GradientError, match="a mistake") as raised:
        ag.train(problem, "pure", 0.1, **options)
    assert "the run is saved in" in raised.value.__notes__[0]
    run = ag.train(problem, "pure", 0.1, resume=True, **options)
    np.testing.assert_array_equal(ag.replay(run.trace, Breaks(), 0.1).models[:, 0], run.model)
    assert run.trace.n_steps == 100


def test_resume_with_other_workers_is_rejected(tmp_path, error_line):
    in_parts(tmp_path, softmax(), "pure", "leashed", [50])
    options = {"steps": 99, "checkpoints": ag.Checkpoints(tmp_path), "resume": True}
    for workers in (ag.SharedMemory(scheme="hogwild"), ag.Threads()):
        text = error_line(lambda w=workers: ag.train(softmax(), "pure", 0.05, workers=w, **options))
        assert "was written by a run with times = measured:leashed, this one has measured" in text
    assert len(list_checkpoints(tmp_path)) == 2


def test_ctrl_c_leaves_resumable_checkpoint(tmp_path):
    pressed = []

    def press(step):
        if step > 0 and not pressed:  # a second press would abort
            pressed.append(step)
            os.kill(os.getpid(), signal.SIGINT)

    options = {"workers": ag.SharedMemory(), "checkpoints": ag.Checkpoints(tmp_path, steps=1)}
    run = ag.train(
        softmax(), "pure", 0.05, until_time=60.0, evaluate_every=0.001, on_evaluation=press,
        **options,
    )  # fmt: skip
    assert run.status == "interrupted"
    more = ag.train(softmax(), "pure", 0.05, steps=run.trace.n_steps + 50, resume=True, **options)
    assert more.trace.n_steps == run.trace.n_steps + 50
    assert (np.diff(more.trace.step_times) >= 0).all()
    np.testing.assert_array_equal(ag.replay(more.trace, softmax(), 0.05).models[:, 0], more.model)


@pytest.mark.parametrize(("recipe", "workers"), [("pure", ag.SharedMemory()), ("d-psgd", None)])
def test_setup_time_is_not_counted(recipe, workers, monkeypatch, tmp_path):
    prepare = Evaluator.__init__

    def slowly(*given, **named):
        time.sleep(0.3)
        prepare(*given, **named)

    def train(steps, resume):
        options = {"checkpoints": ag.Checkpoints(tmp_path), "resume": resume, "workers": workers}
        return ag.train(softmax(), recipe, 0.1, steps=steps, **options).trace

    monkeypatch.setattr(Evaluator, "__init__", slowly)
    assert train(0, False).header.end_time == 0
    ended = train(20, True).header.end_time
    assert train(20, True).header.end_time == ended

    began = []
    monkeypatch.setattr(Evaluator, "submit", lambda *_: began.append(time.perf_counter()))
    run = ag.train(softmax(), recipe, 0.1, steps=20, workers=workers)
    assert run.trace.header.end_time <= began[-1] - began[0]  # x_0 and the last model
