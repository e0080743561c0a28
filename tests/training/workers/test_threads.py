"""Race conditions and shutdown of the thread backend."""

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
from asgrad.training.workers.base import Job, RunContext, Stopwatch
from asgrad.training.workers.slowdown import SleepSchedule
from asgrad.training.workers.timeouts import FailurePolicy, WorkerHealth
from support.waiting import wait_for, wait_until

pytestmark = pytest.mark.slow


class BlockingProblem(ag.Problem):
    """The gradient of draw 1 blocks until an event is set."""

    n_workers, dim = 1, 2

    def __init__(self):
        self.release, self.began = threading.Event(), threading.Event()

    def gradient(self, x, worker, draw=0, rng=None):
        """x."""
        if draw == 1:
            self.began.set()
            wait_for(self.release.wait, 20.0)
        return x

    def loss(self, x):
        """0."""
        return 0.0

    def full_gradient(self, x):
        """x."""
        return x


@pytest.fixture
def blocked_session():
    """A session whose only thread is stuck in a job, with its problem, job and deliveries."""
    problem, delivered = BlockingProblem(), []
    session = ag.Threads(min_timeout=0.01, timeout_factor=1e-9).open(
        RunContext(problem, 7, "float64", 0, Stopwatch(0.0), delivered.extend, threading.Event())
    )
    late = Job(0, 0, 0, 1, 0.0)
    session._workers[0].health.durations.extend([0.0] * 5)
    session.submit(late, np.ones((2, 1)))
    assert wait_for(problem.began.wait, 20.0)
    yield session, problem, late, delivered
    problem.release.set()
    session.close()


def test_job_submitted_during_replacement_runs(blocked_session, monkeypatch):
    """It is submitted after the inbox is moved and before the worker is swapped."""
    session, problem, late, delivered = blocked_session
    job = Job(1, 0, 0, 2, 0.0)
    original = type(session._workers[0]).replace_if_running
    submitter = threading.Thread(target=session.submit, args=(job, np.ones((2, 1))))

    def slowly(worker, which):
        fresh = original(worker, which)
        submitter.start()
        time.sleep(0.2)
        return fresh

    monkeypatch.setattr(type(session._workers[0]), "replace_if_running", slowly)
    time.sleep(0.02)
    old = session._workers[0].thread
    assert [arrival.job for arrival in session.wait(0.0)] == [late]
    submitter.join()
    wait_until(lambda: [arrival.job for arrival in delivered] == [job])
    problem.release.set()
    old.join(20.0)
    assert not old.is_alive()
    assert [arrival.job for arrival in delivered] == [job]


def test_thread_finishing_just_in_time_is_not_replaced(blocked_session, monkeypatch):
    session, problem, late, delivered = blocked_session
    job, worker = Job(1, 0, 0, 2, 0.0), session._workers[0]
    original = type(worker).replace_if_running

    def after_its_end(worker, which):
        problem.release.set()
        wait_until(lambda: [arrival.job for arrival in delivered] == [late])
        return original(worker, which)

    monkeypatch.setattr(type(worker), "replace_if_running", after_its_end)
    time.sleep(0.02)
    assert session.wait(0.0) == []
    assert session._workers[0] is worker
    session.submit(job, np.ones((2, 1)))
    wait_until(lambda: [arrival.job for arrival in delivered] == [late, job])


def test_timed_out_thread_is_replaced_once(blocked_session):
    session, _, late, _ = blocked_session
    worker = session._workers[0]
    fresh = worker.replace_if_running(late)
    assert worker.replace_if_running(late) is None
    fresh.stop()


def test_worker_wakes_main_thread_for_pending_events():
    problem, wanted, seen = BlockingProblem(), threading.Event(), []
    problem.gradient = lambda x, *job: seen.append(wanted.is_set()) or x
    context = RunContext(
        problem, 7, "float64", 0, Stopwatch(0.0), lambda events: not events, wanted
    )
    session = ag.Threads().open(context)
    session.submit(Job(0, 0, 0, 1, 0.0), np.ones((2, 1)))
    wait_until(lambda: len(seen) == 2)
    session.close()
    assert seen == [False, True]  # the first gradient is the warm-up


@pytest.mark.parametrize("backend", [ag.Threads(), ag.Virtual("fixed")], ids=["threads", "virtual"])
def test_system_exit_fails_only_the_job(backend):
    problem = BlockingProblem()
    problem.release.set()
    gradient = problem.gradient

    def leaves(x, worker, draw=0, rng=None):
        if draw == 3:
            raise SystemExit("enough")
        return gradient(x, worker, draw)

    problem.gradient = leaves
    run = ag.train(problem, "pure", 0.1, x0=np.ones(2), steps=6, workers=backend)
    assert run.failures == ["worker 0, draw 3: SystemExit: enough"]
    assert run.trace.jobs.fate[3] == JobStatus.LOST


def test_worker_setup_error_stops_started_threads(monkeypatch):
    original_factory = workers.make_computation

    def scarce(context, worker):
        if worker == 2:
            raise MemoryError("no more")
        return original_factory(context, worker)

    monkeypatch.setattr(workers, "make_computation", scarce)
    problem = ag.problems.Quadratic(np.ones(2), n_workers=4)
    before = set(threading.enumerate())
    with pytest.raises(MemoryError, match="no more"):
        ag.train(problem, "pure", 0.1, steps=5)
    wait_until(lambda: not set(threading.enumerate()) - before)


def test_exit_timeout_is_twice_the_longest_job(monkeypatch):
    """With a minimum of 30 s."""
    waited = []

    class FakeThread:
        def join(self, timeout):
            waited.append(timeout)

    monkeypatch.setattr(workers, "_EXITING", WeakKeyDictionary())
    slow, fast = (
        WorkerHealth(FailurePolicy.from_options(ag.Threads())),
        WorkerHealth(FailurePolicy.from_options(ag.Threads())),
    )
    slow.durations.extend([200.0, 500.0])
    fast.durations.append(0.1)
    threads = FakeThread(), FakeThread()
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


@pytest.mark.long
@pytest.mark.parametrize("method", ["pure", "ad-psgd"])
def test_process_exit_waits_for_running_jobs(method):
    """Torch aborts if the process exits while another thread is returning to Python."""
    process = subprocess.run(
        [sys.executable, "-c", LATE.format(method=method)], capture_output=True, timeout=100
    )
    words = process.stdout.split()
    assert process.returncode == 0, process.stderr
    assert words.count(b"begun") == words.count(b"ended") > 1


@pytest.mark.parametrize(
    "options", [{"sleep": ag.times.Fixed(scale=(0.0, 1e308))}, {"slowdown": [1.0, 1e308]}]
)
def test_sleep_is_capped_at_system_limit(options):
    threads = ag.Threads(**options)
    pause = SleepSchedule(threads.slowdown, threads.sleep, 2, seed=0).seconds_after(1, 0, 0.0, 1.0)
    assert 1e8 < pause <= threading.TIMEOUT_MAX


def test_slowdown_accepts_pandas_series():
    slowdown = pd.Series([1.0, 2.0], index=[7, 3])
    problem = ag.problems.Tridiagonal(3, n_workers=2)
    run = ag.train(problem, "pure", 0.1, workers=ag.Threads(slowdown=slowdown), steps=3)
    assert run.status == "steps"
