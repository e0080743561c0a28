"""Workers that are threads: what may come between one and the next thing that they do."""

from __future__ import annotations

import subprocess
import sys
import threading
import time
from weakref import WeakKeyDictionary

import numpy as np
import pandas as pd
import pytest

import asgrad as ag
from asgrad.trace import JobStatus
from asgrad.training.workers import threads as workers
from asgrad.training.workers.base import TimeoutClock, Job, FailurePolicy, WorkerHealth, RunContext, Stopwatch


class Waits(ag.Problem):
    """A gradient of draw 1 waits for an event."""

    n_workers, dim = 1, 2

    def __init__(self):
        self.go_on, self.began = threading.Event(), threading.Event()

    def gradient(self, x, worker, draw=0, rng=None):
        """x."""
        if draw == 1:
            self.began.set()
            self.go_on.wait(20.0)
        return x

    def loss(self, x):
        """0."""
        return 0.0

    def full_gradient(self, x):
        """x."""
        return x


@pytest.fixture
def session_of_one():
    """A session of one thread that is busy with a late job, the job, and what was delivered."""
    problem, delivered = Waits(), []
    session = ag.Threads(min_timeout=0.01, timeout_factor=1e-9).open(
        RunContext(problem, 7, "float64", 0, Stopwatch(0.0), delivered.extend, threading.Event())
    )
    late = Job(0, 0, 0, 1, 0.0)
    session._workers[0].record.durations.extend([0.0] * 5)
    session.submit(late, np.ones((2, 1)))
    assert problem.began.wait(20.0)
    yield session, problem, late, delivered
    problem.go_on.set()
    session.close()


def until(happened):
    """Wait for it."""
    end = time.monotonic() + 20.0
    while not happened() and time.monotonic() < end:
        time.sleep(0.01)
    assert happened()


def test_a_job_given_while_a_late_thread_is_replaced_is_done(session_of_one, monkeypatch):
    """It comes from another thread between the moving of the inbox and the change of worker."""
    session, problem, late, delivered = session_of_one
    job = Job(1, 0, 0, 2, 0.0)
    original = type(session._workers[0]).replace_if_running
    giving = threading.Thread(target=session.submit, args=(job, np.ones((2, 1))))

    def slowly(worker, which):
        fresh = original(worker, which)
        giving.start()
        time.sleep(0.2)
        return fresh

    monkeypatch.setattr(type(session._workers[0]), "replaced", slowly)
    time.sleep(0.02)
    old = session._workers[0].thread
    assert [arrival.job for arrival in session.wait(0.0)] == [late]
    giving.join()
    until(lambda: [arrival.job for arrival in delivered] == [job])
    problem.go_on.set()
    old.join(20.0)
    assert not old.is_alive()
    assert [arrival.job for arrival in delivered] == [job]


def test_a_thread_that_ends_its_late_job_in_time_is_not_replaced(session_of_one, monkeypatch):
    """It has begun the next job, which must not be left behind with it."""
    session, problem, late, delivered = session_of_one
    job, worker = Job(1, 0, 0, 2, 0.0), session._workers[0]
    original = type(worker).replace_if_running

    def after_its_end(worker, which):
        problem.go_on.set()
        until(lambda: [arrival.job for arrival in delivered] == [late])
        return original(worker, which)

    monkeypatch.setattr(type(worker), "replaced", after_its_end)
    time.sleep(0.02)
    assert session.wait(0.0) == []
    assert session._workers[0] is worker
    session.submit(job, np.ones((2, 1)))
    until(lambda: [arrival.job for arrival in delivered] == [late, job])


def test_nobody_is_late_while_the_process_is_stopped():
    """As by Ctrl-Z: what is under way then has its whole deadline before it once more."""
    moments = iter((1.0, 1.0, 1.5, 1.5, 3602.0, 3602.0, 3602.5, 3602.5))
    awake, found = TimeoutClock(lambda: next(moments)), []
    for _ in range(4):
        awake.look()
        found.append(awake.after(0.5))
    assert found == [0.5, 1.0, 0.0, 0.5]


def test_two_who_find_a_thread_late_replace_it_once(session_of_one):
    """The run's thread, and one that deals with several events, may look at the same time."""
    session, _, late, _ = session_of_one
    worker = session._workers[0]
    fresh = worker.replace_if_running(late)
    assert worker.replace_if_running(late) is None
    fresh.stop()


def test_who_leaves_something_behind_calls_the_runs_thread():
    """After its turn a worker computes; all others may wait for what still stands in the queue."""
    problem, wanted, seen = Waits(), threading.Event(), []
    problem.gradient = lambda x, *job: seen.append(wanted.is_set()) or x
    context = RunContext(
        problem, 7, "float64", 0, Stopwatch(0.0), lambda events: not events, wanted
    )
    session = ag.Threads().open(context)
    session.submit(Job(0, 0, 0, 1, 0.0), np.ones((2, 1)))
    until(lambda: len(seen) == 2)
    session.close()
    assert seen == [False, True]  # the first is computed while the session is opened


@pytest.mark.parametrize("place", [ag.Threads(), ag.Virtual("fixed")], ids=["threads", "virtual"])
def test_a_gradient_that_would_end_its_thread_is_the_jobs_failure(place):
    """What is no Exception ends a thread without a word, and its worker would be waited for; in
    virtual time it would end the whole run."""
    problem = Waits()
    problem.go_on.set()
    gradient = problem.gradient

    def leaves(x, worker, draw=0, rng=None):
        if draw == 3:
            raise SystemExit("enough")
        return gradient(x, worker, draw)

    problem.gradient = leaves
    run = ag.train(problem, "pure", 0.1, x0=np.ones(2), steps=6, workers=place)
    assert run.failures == ["worker 0, draw 3: SystemExit: enough"]
    assert run.trace.jobs.fate[3] == JobStatus.LOST


def test_a_worker_that_cannot_begin_is_said_before_the_run(monkeypatch):
    """Nobody would ever find it late; the threads that have begun are stopped."""
    computation_of = workers.make_computation

    def scarce(context, worker):
        if worker == 2:
            raise MemoryError("no more")
        return computation_of(context, worker)

    monkeypatch.setattr(workers, "make_computation", scarce)
    problem = ag.problems.Quadratic(np.ones(2), n_workers=4)
    before = set(threading.enumerate())
    with pytest.raises(MemoryError, match="no more"):
        ag.train(problem, "pure", 0.1, steps=5)
    until(lambda: not set(threading.enumerate()) - before)


def test_last_jobs_are_waited_for_as_long_as_they_may_take(monkeypatch):
    """Twice the longest of their run, and at least 30 s."""
    waited = []

    class Leaving:
        def join(self, timeout):
            waited.append(timeout)

    monkeypatch.setattr(workers, "_EXITING", WeakKeyDictionary())
    slow, fast = WorkerHealth(FailurePolicy.of(ag.Threads())), WorkerHealth(FailurePolicy.of(ag.Threads()))
    slow.durations.extend([200.0, 500.0])
    fast.durations.append(0.1)
    threads = Leaving(), Leaving()
    workers.join_at_exit(threads[:1], [fast, slow])
    workers.join_at_exit(threads[1:], [fast])
    workers._wait_for_last_jobs()
    assert sorted(waited) == [pytest.approx(30, abs=20), pytest.approx(1000, abs=20)]


LATE = """
import os, time
import numpy as np
import pandas as pd
import asgrad as ag

class Slow(ag.Problem):
    n_workers, dim = 3, 2

    def gradient(self, x, worker, draw=0, rng=None):
        os.write(1, b"begun ")
        time.sleep(1.5 if worker else 0.01)
        os.write(1, b"ended ")
        return x

    def loss(self, x):
        return 0.0

    def full_gradient(self, x):
        return x

ag.train(Slow(), {method!r}, 0.1, steps=2, evaluate_every=None)
"""


@pytest.mark.parametrize("method", ["pure", "ad-psgd"])
def test_a_process_ends_after_the_jobs_that_are_under_way(method):
    """Torch aborts a process that ends while another thread is on its way back to Python."""
    done = subprocess.run(
        [sys.executable, "-c", LATE.format(method=method)], capture_output=True, timeout=100
    )
    said = done.stdout.split()
    assert done.returncode == 0, done.stderr
    assert said.count(b"begun") == said.count(b"ended") > 1


@pytest.mark.parametrize(
    "options", [{"sleep": ag.times.Fixed(scale=(0.0, 1e308))}, {"slowdown": [1.0, 1e308]}]
)
def test_a_thread_sleeps_no_longer_than_a_system_can_wait(options):
    """Centuries are enough."""
    pause = workers.SleepSchedule(ag.Threads(**options), 2, seed=0).after(1, 0, 0.0, 1.0)
    assert 1e8 < pause <= threading.TIMEOUT_MAX


def test_slowdowns_may_be_a_series_with_any_index():
    slowdown = pd.Series([1.0, 2.0], index=[7, 3])
    problem = ag.problems.Tridiagonal(3, n_workers=2)
    run = ag.train(problem, "pure", 0.1, workers=ag.Threads(slowdown=slowdown), steps=3)
    assert run.status == "steps"
