"""Runs of threads that share the model, cut off and gone on with."""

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
from asgrad.trace.validation import check
from asgrad.training.checkpoint import list_checkpoints, load_checkpoint
from asgrad.training.evaluation import Evaluator
from counting import Counting

pytest.importorskip("safetensors")

SCHEMES = [
    "hogwild", "atomic", "assm", "locked", "leashed", "leashed:max_retries=0",
    "passm:alternate=true", "lap:groups=1,partial=true", "downpour",
]  # fmt: skip


def softmax(n_workers: int = 2) -> ag.Problem:
    """Digits, dim = 640."""
    return ag.problems.Softmax("digits", n_workers=n_workers, batch=8)


def in_parts(folder, problem, recipe, scheme, ends, **options):
    """Train to each of the ends, in steps, one after the other."""
    workers = ag.SharedMemory(scheme=scheme)
    for n, steps in enumerate(ends):
        run = ag.train(
            problem, recipe, 0.05, workers=workers, steps=steps,
            checkpoints=ag.Checkpoints(folder), resume=n > 0, **options,
        )  # fmt: skip
    return run


@pytest.mark.parametrize("scheme", SCHEMES)
def test_a_run_in_parts_is_the_same_run(scheme, tmp_path):
    """One thread is deterministic: its momentum, rows and blocks go on where they were."""
    recipe = "pure+private-momentum:0.5"
    run = in_parts(tmp_path, softmax(1), recipe, scheme, [23, 24, 60])
    whole = ag.train(softmax(1), recipe, 0.05, workers=ag.SharedMemory(1, scheme=scheme), steps=60)
    np.testing.assert_array_equal(run.model, whole.model)
    assert run.trace.n_steps == run.trace.n_jobs == 60
    assert run.steps.tolist() == [0, 23, 24, 60]


@pytest.mark.parametrize("scheme", ["locked", "leashed", "leashed:max_retries=0"])
@pytest.mark.parametrize("recipe", ["pure+polynomial", "pure+top-k:share=0.1,feedback=true"])
def test_a_run_that_goes_on_replays_bit_for_bit(scheme, recipe, tmp_path, monkeypatch):
    """What came too late for the last step of a part is given out again."""
    monkeypatch.setattr("asgrad.training.checkpoint._MIN_SEGMENT_EVENTS", 500)  # several segments
    run = in_parts(tmp_path, softmax(), recipe, scheme, range(300, 3000, 300))
    check(run.trace.tables, 2, scheme)
    jobs = run.trace.jobs
    assert len(set(zip(jobs.worker.tolist(), jobs.draw.tolist(), strict=True))) == run.trace.n_jobs
    assert (jobs.fate == JobStatus.IN_FLIGHT).sum() <= 2
    again = ag.replay(run.trace, softmax(), 0.05)
    np.testing.assert_array_equal(again.models[:, 0], run.model)


class TooLate(ag.Problem):
    """f(x) = ‖x‖²/2; worker 1 has begun before worker 0 takes a step, and is ready once that has
    ended the run."""

    dim, n_workers, x0 = 3, 2, np.arange(1.0, 4.0)

    def __init__(self):
        """Nobody has begun."""
        self.threads, self.both = [None, None], threading.Barrier(2)

    def gradient(self, x, worker, draw=0, rng=None):
        """x."""
        self.threads[worker] = threading.current_thread()
        self.both.wait()
        if worker == 1:
            self.threads[0].join()
        return x

    def loss(self, x):
        """‖x‖²/2."""
        return float(x @ x) / 2

    def full_gradient(self, x):
        """x."""
        return x


@pytest.mark.parametrize("scheme", ["locked", "leashed"])
def test_what_comes_too_late_is_not_lost_on_an_encoder(scheme):
    """It remembers nothing of the job, which may be given out again: dropped ones are not."""
    run = ag.train(
        TooLate(), "pure+top-k:k=1,feedback=true", 0.05, workers=ag.SharedMemory(scheme=scheme),
        steps=1, evaluate_every=None,
    )  # fmt: skip
    assert run.trace.jobs.fate.tolist() == [JobStatus.APPLIED, JobStatus.IN_FLIGHT]


@pytest.mark.parametrize("scheme", ["atomic", "assm", "locked", "leashed", "leashed:max_retries=0"])
def test_no_update_is_lost_while_threads_pause(scheme, tmp_path):
    """Every step has taken 1 from every coordinate, in every checkpoint."""
    kept = ag.Checkpoints(tmp_path, steps=1, keep=100)
    run = ag.train(
        Counting(500), "pure", 1.0, workers=ag.SharedMemory(scheme=scheme), jobs=10**9,
        evaluate_every=0.001, checkpoints=kept,
        on_evaluation=lambda **_: len(list(tmp_path.glob("step-*"))) > 3,
    )  # fmt: skip
    assert run.status == "callback"
    assert (run.model == -run.trace.n_steps).all()
    for folder in list_checkpoints(tmp_path):
        state, head = load_checkpoint(folder)
        assert (state["models"] == -head["step"]).all()


def test_groups_go_on_where_their_copies_were(tmp_path):
    """LAP-SGD of two groups: each step has taken one from every coordinate of one copy."""
    problem, workers = Counting(50), ag.SharedMemory(scheme="lap:every=1000")
    for steps in (700, 1500):
        run = ag.train(
            problem, "pure", 1.0, workers=workers, steps=steps, evaluate_every=None,
            checkpoints=ag.Checkpoints(tmp_path), resume=steps > 700,
        )  # fmt: skip
    np.testing.assert_allclose(run.model, -750, rtol=1e-12)  # the mean of two copies


def test_limits_count_from_the_beginning(tmp_path):
    """Arrivals, too; a run that is past its limits stays as it is."""
    options = {"workers": ag.SharedMemory(), "checkpoints": ag.Checkpoints(tmp_path)}
    ag.train(softmax(), "pure", 0.05, jobs=500, **options)
    run = ag.train(softmax(), "pure", 0.05, jobs=800, resume=True, **options)
    arrived = np.isin(run.trace.jobs.fate, (JobStatus.APPLIED, JobStatus.DROPPED))
    assert (arrived.sum(), run.status) == (800, "jobs")
    for limit in ({"jobs": 600}, {"steps": 600}):
        again = ag.train(softmax(), "pure", 0.05, resume=True, **limit, **options)
        assert (again.status, again.trace.n_steps) == (next(iter(limit)), run.trace.n_steps)
        np.testing.assert_array_equal(again.model, run.model)


class Breaks(ag.Problem):
    """f(x) = ‖x‖²/2, with mistakes that one gradient each meets."""

    dim, n_workers = 3, 2

    def __init__(self, *mistakes):
        """Remember them."""
        self.mistakes = list(mistakes)

    @property
    def x0(self):
        """1."""
        return np.ones(3)

    def gradient(self, x, worker, draw=0, rng=None):
        """x."""
        if draw == 20 and self.mistakes:
            raise self.mistakes.pop()
        return x

    def loss(self, x):
        """‖x‖²/2."""
        return float(x @ x) / 2

    def full_gradient(self, x):
        """x."""
        return x


def test_what_a_gradient_raises_ends_the_run_as_kept(tmp_path):
    """Once it is mended, the run goes on."""
    problem, kept = Breaks(ZeroDivisionError("a mistake")), ag.Checkpoints(tmp_path)
    options = {"workers": ag.SharedMemory(), "steps": 100, "checkpoints": kept}
    with pytest.raises(GradientError, match="a mistake") as raised:
        ag.train(problem, "pure", 0.1, **options)
    assert "the run is kept in" in raised.value.__notes__[0]
    run = ag.train(problem, "pure", 0.1, resume=True, **options)
    np.testing.assert_array_equal(ag.replay(run.trace, Breaks(), 0.1).models[:, 0], run.model)
    assert run.trace.n_steps == 100


def test_another_run_is_refused(tmp_path, refused):
    """With another scheme, or with a server: what stands there stays."""
    in_parts(tmp_path, softmax(), "pure", "leashed", [50])
    options = {"steps": 99, "checkpoints": ag.Checkpoints(tmp_path), "resume": True}
    for workers in (ag.SharedMemory(scheme="hogwild"), ag.Threads()):
        text = refused(lambda w=workers: ag.train(softmax(), "pure", 0.05, workers=w, **options))
        assert "is of a run with times = measured:leashed, this one has measured" in text
    assert len(list_checkpoints(tmp_path)) == 2


def test_ctrl_c_keeps_the_run(tmp_path):
    """Also while threads wait for a slow one, so that a checkpoint can be taken."""
    pressed = []

    def press(step):
        if step > 0 and not pressed:  # twice would break it off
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
def test_what_is_done_before_threads_begin_is_no_time_of_the_run(
    recipe, workers, monkeypatch, tmp_path
):
    """Such as to compile the evaluation; nor has a run any that goes on with nothing left to do."""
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
