"""Runs of threads that share one model, from outside: limits, errors, the folder on disk."""

from __future__ import annotations

import os
import signal
import threading

import numpy as np
import pytest

import asgrad as ag
from asgrad._runs.config import TrainConfig
from asgrad._runs.train_folder import resume_training
from asgrad._runs.train_run import StoredTraining, run_training, save_training
from asgrad.errors import AsgradError, AsgradWarning, GradientError, ArgumentTypeError, TraceError
from asgrad.trace import JobStatus

QUADRATIC = ag.problems.Tridiagonal(8, n_workers=2, noise=0.01)
SHARED = ag.SharedMemory()


class Plain(ag.Problem):
    """f(x) = ‖x‖²/2 in plain Python; the gradient of draw 5 may be something else."""

    dim, n_workers = 3, 2

    def __init__(self, fifth=None):
        """Remember what that is."""
        self.fifth = fifth

    @property
    def x0(self):
        """1."""
        return np.ones(3)

    def gradient(self, x, worker, draw=0, rng=None):
        """x."""
        return x if draw != 5 or self.fifth is None else self.fifth(x)

    def loss(self, x):
        """‖x‖²/2."""
        return float(x @ x) / 2

    def full_gradient(self, x):
        """x."""
        return x


@pytest.mark.parametrize("scheme", ["hogwild", "leashed", "leashed:max_retries=0", "downpour"])
def test_limits_are_met(scheme):
    """So many steps, so many arrivals, a target."""
    workers = ag.SharedMemory(scheme=scheme)
    run = ag.train(QUADRATIC, "pure", 0.1, workers=workers, steps=777)
    assert (run.trace.n_steps, run.status) == (777, "steps")
    run = ag.train(QUADRATIC, "pure", 0.1, workers=workers, jobs=500)
    arrived = np.isin(run.trace.jobs.fate, (JobStatus.APPLIED, JobStatus.DROPPED))
    assert (arrived.sum(), run.status) == (500, "jobs")
    assert ag.train(QUADRATIC, "pure", 0.1, workers=workers, steps=0).trace.n_steps == 0
    run = ag.train(QUADRATIC, "pure", 0.1, workers=workers, target=0.1, evaluate_every=0.01)
    assert run.status == "target"
    assert run.gradient_norm.min() <= 0.1


def test_views_may_be_measured_as_seldom_as_one_likes():
    """Then the first of each thread is, alone."""
    workers = ag.SharedMemory(measure_every=2**62)
    run = ag.train(QUADRATIC, "pure", 0.1, workers=workers, steps=50)
    assert 0 < (~np.isnan(run.trace.jobs.view_distance)).sum() <= 2


def test_a_run_ends_at_its_time():
    """Up to the look of the thread that watches; jobs follow each other in each thread."""
    run = ag.train(QUADRATIC, "pure", 0.1, workers=SHARED, until_time=0.05)
    assert run.status == "time"
    assert run.trace.header.end_time >= 0.05
    jobs = run.trace.jobs
    for worker in range(2):
        mine = np.flatnonzero(jobs.worker == worker)
        assert (jobs.draw[mine] == np.arange(mine.size)).all()
        assert (jobs.start_time[mine[1:]] == jobs.arrival_time[mine[:-1]]).all()


def test_a_problem_in_plain_python_shares_the_model_too():
    """Its run replays bit for bit."""
    run = ag.train(Plain(), "pure", 0.1, workers=SHARED, steps=50)
    np.testing.assert_array_equal(ag.replay(run.trace, Plain(), 0.1).models[:, 0], run.model)


def test_what_a_gradient_raises_ends_the_run():
    """And is raised in the thread that called."""
    with pytest.raises(GradientError, match="draw 5 failed: ZeroDivisionError"):
        ag.train(Plain(lambda x: 1 / 0), "pure", 0.1, workers=SHARED, steps=50)


def test_gradients_with_nan_are_refused():
    """They are lost, the rest replays; beyond max_nonfinite the run has diverged."""
    problem = Plain(lambda x: np.nan * x)
    run = ag.train(problem, "pure", 0.1, workers=SHARED, steps=50)
    assert run.n_refused == (run.trace.jobs.fate == JobStatus.LOST).sum() > 0
    np.testing.assert_array_equal(ag.replay(run.trace, Plain(), 0.1).models[:, 0], run.model)
    run = ag.train(problem, "pure", 0.1, workers=SHARED, jobs=10_000, max_nonfinite=0)
    assert run.status == "diverged"


class Half(Plain):
    """The same, where worker 1 has nothing but NaN."""

    def gradient(self, x, worker, draw=0, rng=None):
        """x, or NaN."""
        return x * (np.nan if worker else 1.0)


@pytest.mark.parametrize("scheme", ["atomic", "leashed", "downpour"])
def test_a_gradient_may_be_as_large_as_a_float(scheme):
    """It moves the model by 1.5 · 2⁻¹⁰, though twice as large a one is beyond all floats.

    Each thread has one, if it comes so far before the other has made all steps.
    """
    problem, workers = Plain(lambda x: np.full(3, 1.5 * 2.0**1023)), ag.SharedMemory(scheme=scheme)
    run = ag.train(problem, "pure", 2.0**-1033, workers=workers, steps=400)
    jobs = run.trace.jobs
    n_large = np.sum((jobs.draw == 5) & (jobs.fate == JobStatus.APPLIED))
    assert n_large >= 1
    np.testing.assert_allclose(run.model, 1 - n_large * 1.5 * 2.0**-10)


@pytest.mark.parametrize("scheme", ["atomic", "downpour"])
def test_a_thread_whose_gradients_are_refused_leaves_all_steps_to_others(scheme):
    """Also those that it had promised to make, when they were gone."""
    for _ in range(3):  # until it has come before the other was done
        workers = ag.SharedMemory(scheme=scheme)
        run = ag.train(Half(), "pure", 0.1, workers=workers, steps=300, max_nonfinite=30_000)
        assert (run.status, run.trace.n_steps) == ("steps", 300)


def test_ctrl_c_ends_a_run_in_order():
    """What was done until then is returned."""

    def press(step, *said):
        if step == 0:
            os.kill(os.getpid(), signal.SIGINT)

    run = ag.train(QUADRATIC, "pure", 0.1, workers=SHARED, until_time=60.0, on_evaluation=press)
    assert run.status == "interrupted"
    np.testing.assert_array_equal(ag.replay(run.trace, QUADRATIC, 0.1).models[:, 0], run.model)


def test_ctrl_c_twice_breaks_off_a_run_whose_gradient_hangs(tmp_path):
    """Also where all wait for it, for a checkpoint."""
    goes_on, presses = threading.Event(), threading.Lock()

    def hang(x):
        for _ in range(2 * presses.acquire(blocking=False)):  # one thread does it
            os.kill(os.getpid(), signal.SIGINT)
            goes_on.wait(0.1)
        goes_on.wait(60.0)
        return x

    kept = ag.Checkpoints(tmp_path, steps=1)
    with pytest.raises(KeyboardInterrupt):
        ag.train(Plain(hang), "pure", 0.1, workers=SHARED, until_time=60.0, checkpoints=kept)
    goes_on.set()


def test_a_gradient_for_which_all_wait_is_said(monkeypatch):
    """The run stands still meanwhile, and nothing else would show that."""
    monkeypatch.setattr("asgrad.training.shared_memory.thread_pool._HANG_WARNING_SECONDS", 0.01)
    said, texts, presses = threading.Event(), [], threading.Lock()

    def mention(text):
        texts.append(text)
        said.set()

    def hang(x):
        if presses.acquire(blocking=False):
            os.kill(os.getpid(), signal.SIGINT)  # which ends the run
        return x if said.wait(60.0) else None

    monkeypatch.setattr("asgrad.training.shared_memory.thread_pool.mention", mention)
    ag.train(Plain(hang), "pure", 0.1, workers=SHARED, until_time=60.0)
    assert "all wait for a gradient that has taken" in texts[0]


def test_a_trace_that_fills_the_memory_ends_the_run(monkeypatch):
    """With a warning, and what was done until then."""
    monkeypatch.setattr("asgrad.training.supervisor.available_memory", lambda: 1e6)
    with pytest.warns(AsgradWarning, match="whose trace fills the memory"):
        run = ag.train(QUADRATIC, "pure", 0.1, workers=SHARED, until_time=60.0)
    assert run.status == "interrupted"
    assert run.trace.n_steps > 5000


def test_a_racy_run_says_that_it_cannot_be_replayed(tmp_path, refused):
    """Also once it was written; a trace that can be says nothing, as older readers want it."""
    run = ag.train(QUADRATIC, "pure", 0.1, workers=ag.SharedMemory(scheme="hogwild"), steps=100)
    trace = ag.Trace.load(run.trace.save(tmp_path / "racy"))
    assert trace.equals(run.trace)
    text = refused(lambda: ag.replay(trace, QUADRATIC, 0.1), TraceError)
    assert text.startswith("replay: threads of this run read what was no model of any step")
    run = ag.train(QUADRATIC, "pure", 0.1, workers=SHARED, steps=100)
    path = run.trace.save(tmp_path / "whole")
    assert "replayable" not in (path / "header.json").read_text()
    assert ag.Trace.load(path).equals(run.trace)


def test_what_memory_cannot_hold_is_refused(refused, monkeypatch):
    """3 P + 1 places of Leashed-SGD, and for each of 2 threads a gradient, its code, what was kept
    back, an error, and the last one: 17 vectors of 8 bytes a number, with room for 10."""
    problem = ag.problems.Tridiagonal(1000, n_workers=2)
    monkeypatch.setattr("asgrad._utils.system.available_memory", lambda: 80_000.0)
    text = refused(
        lambda: ag.train(problem, "pure+sign:feedback=true", 0.1, workers=SHARED, steps=1)
    )
    assert text.startswith("SharedMemory: 17 vectors of dimension 1000 would take")


REFUSED = {
    "SharedMemory: threads must be an integer >= 1, got 0.": lambda: ag.SharedMemory(0),
    "SharedMemory: threads must be an integer <= 1024, got 2000.": lambda: ag.SharedMemory(2000),
    "unknown scheme 'leshed'. Did you mean 'leashed'?": lambda: ag.SharedMemory(scheme="leshed"),
    "unknown scheme 'private-momentum'": lambda: ag.SharedMemory(scheme="private-momentum"),
    "Leashed: max_retries must be an integer >= 0, got -1.": lambda: ag.memory.Leashed(-1),
    "SharedMemory: the problem has 2 workers, threads is 3; give": lambda: ag.train(
        QUADRATIC, "pure", 0.1, workers=ag.SharedMemory(3), steps=1
    ),
    "SharedMemory: the method must be pure, since every thread goes on": lambda: ag.train(
        QUADRATIC, "random", 0.1, workers=SHARED, steps=1
    ),
    "SharedMemory: threads write gradients into the model themselves": lambda: ag.train(
        QUADRATIC, "pure+adam", 0.1, workers=SHARED, steps=1
    ),
    "SharedMemory: no server is there to encode a direction again": lambda: ag.train(
        QUADRATIC, "pure+quantize:twice=true", 0.1, workers=SHARED, steps=1
    ),
    "Downpour: the stepsize must be constant, since threads learn how late": lambda: ag.train(
        QUADRATIC, "pure+polynomial", 0.1, workers=ag.SharedMemory(scheme="downpour"), steps=1
    ),
    "Blocks: each of the 4 threads needs a coordinate of its own, the model has 2": lambda: (
        ag.train(
            ag.problems.Tridiagonal(2, n_workers=4),
            "pure",
            0.1,
            steps=1,
            workers=ag.SharedMemory(scheme="passm"),
        )
    ),
    "train: on_step needs a server": lambda: ag.train(
        QUADRATIC, "pure", 0.1, workers=SHARED, steps=1, on_step=print
    ),
}


@pytest.mark.parametrize("text", REFUSED)
def test_what_cannot_be_is_refused(text, refused):
    """In one line that names the remedy."""
    assert refused(REFUSED[text]).startswith(text)


def test_the_command_line_has_the_same(tmp_path, refused):
    """A run is stored, verified, and goes on."""
    said = {
        "on": "memory",
        "scheme": "locked",
        "workers": 2,
        "steps": 300,
        "problem": "tridiagonal",
    }
    config = TrainConfig.read(None, {**said, "dim": 10, "out": str(tmp_path / "run")})
    problem, told = config.build_problem(), []
    done = run_training(config, problem, on_step=lambda step, now: told.append(step))
    assert told[-1] == 299  # for the line on a terminal, as often as the model is evaluated
    folder = save_training(done, config)
    stored = StoredTraining.load(folder)
    assert stored.trace.header.times == "measured:locked"
    assert stored.verify(problem) == [0, 300]
    more = resume_training(folder, {"steps": 400})
    save_training(run_training(more, problem, resume=True), more)
    assert StoredTraining.load(folder).verify(problem) == [0, 300, 400]
    other = config.model_copy(update={"on": "threads"})
    assert refused(lambda: run_training(other, problem)).startswith("scheme: is for workers on mem")


def test_errors_are_of_their_kind():
    """A wrong type is a TypeError, too."""
    with pytest.raises(ArgumentTypeError):
        ag.SharedMemory("two")
    assert issubclass(ArgumentTypeError, AsgradError)
