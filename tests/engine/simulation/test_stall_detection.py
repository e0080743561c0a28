"""Stall detection and jobs that never end, in simulation and in training."""

from __future__ import annotations

import math
import sys

import numpy as np
import pytest
from numpy.testing import assert_array_equal

import asgrad as ag
from asgrad.engine.simulation import simulate, stall_detection
from asgrad.errors import AsgradError
from asgrad.times import Fixed, ScheduledOutages, Times
from asgrad.trace import JobStatus

pytestmark = pytest.mark.slow

PROBLEM = ag.problems.Tridiagonal(4, n_workers=2)


def train(method, times, **limits):
    """Train on virtual workers, evaluating only the first and last model."""
    workers = ag.Virtual(times)
    return ag.train(PROBLEM, method, 0.1, workers=workers, evaluate_every=None, **limits)


class WithAlarm(ag.Method):
    """Assigns a job to every worker and sets a periodic alarm."""

    def __init__(self, on_arrival=("apply", "take_step"), every=math.inf):
        self.on_arrival, self.every = on_arrival, every

    def n_alarms(self, n_workers):
        return 1

    def start(self, server):
        for worker in range(server.n_workers):
            server.assign(worker)
        server.set_alarm(0, self.every)

    def arrive(self, server, worker, read_step):
        for name in self.on_arrival:
            getattr(server, name)()
        server.assign(worker)

    def alarm(self, server, alarm):
        server.set_alarm(0, self.every)


class StarvesSteps(WithAlarm):
    """Steps only on worker 1's arrivals, and restarts worker 1 on every arrival."""

    def arrive(self, server, worker, read_step):
        server.apply()
        if worker == 1:
            server.take_step()
        server.assign(worker)
        server.restart(1)


FREQUENT_OUTAGES = "fixed+outages:uptime=0.01,downtime=0.01"


@pytest.mark.parametrize(
    ("method", "times", "limits", "message"),
    [
        ("mindflayer:allotted=0.5", "fixed", ["jobs"], "no gradient arrived from 0 to"),
        ("pure", FREQUENT_OUTAGES, ["jobs"], "no gradient arrived from"),
        ("random", FREQUENT_OUTAGES, ["steps"], "no step was taken from"),
        (
            "pure",
            FREQUENT_OUTAGES,
            ["steps", "jobs"],
            "no step was taken and no gradient arrived from",
        ),
        (WithAlarm(["drop"]), "fixed", ["steps"], "no step was taken from"),
        (WithAlarm(["apply"]), "fixed", ["steps"], "no step was taken from"),
        (StarvesSteps(), "linear", ["steps"], "no step was taken from"),
        (WithAlarm(every=0.0), "fixed", ["jobs"], "time does not advance at 0 s"),
        (WithAlarm(every=0.0), "fixed", ["until_time"], "0 seconds; use alarm delays > 0"),
        ("pure", "fixed:scale=0", ["until_time"], "use worker times > 0, or set a limit on jobs"),
        (WithAlarm(every=0.5), Fixed(math.inf), ["jobs"], "no gradient arrived from"),
    ],
)
def test_stalled_run_is_rejected(monkeypatch, method, times, limits, message):
    """The error is one line, and a reachable time limit avoids it."""
    monkeypatch.setattr(stall_detection, "_MAX_EVENTS", 200)
    monkeypatch.setattr(stall_detection, "_MAX_EVENTS_COMPILED", 400)
    monkeypatch.setattr(stall_detection, "_EVENTS_PER_WORKER", 10)
    monkeypatch.setattr(sys.modules["asgrad.engine.simulation.simulate"], "_PILOT", 100)
    monkeypatch.setattr(sys.modules["asgrad.engine.simulation.simulate"], "_EVENTS_PER_CALL", 100)
    wanted = dict.fromkeys(limits, 10)
    for run in (train, lambda *args, **options: simulate(*args, n_workers=2, **options)):
        with pytest.raises(AsgradError, match=message) as caught:
            run(method, times, **wanted)
        assert "\n" not in str(caught.value)
        if "does not advance" not in str(caught.value):
            run(method, times, **wanted, until_time=30.0)


def test_large_batch_is_not_a_stall():
    """Rennala collects 300,000 gradients at three per second.

    After a step, two of the next three gradients are stale, which costs one more second.
    """
    summary = simulate("rennala:batch=300000", "fixed", n_workers=3, steps=2, record=False)
    assert (summary.n_steps, summary.end_time) == (2, 200_001)


def test_rare_arrivals_are_not_a_stall():
    """A job takes 1 s with probability 10⁻³ and otherwise 1000 s; it is cancelled after 1.5 s."""
    times = "fixed:scale=1+mixture:share=0.999,factor=1000"
    trace = simulate("mindflayer:allotted=1.5", times, n_workers=2, jobs=30)
    assert trace.summary.n_computed == 30
    assert trace.summary.n_cancelled > 10_000


def test_virtual_time_skips_to_distant_alarms():
    """Two trials of 10⁹ s each, both of which time out."""
    method = "mindflayer:allotted=1e9,trials=2"
    run = train(method, Fixed(2e9), until_time=1e9)
    assert run.trace.equals(simulate(method, Fixed(2e9), n_workers=2, until_time=1e9))
    assert run.trace.step_times.tolist() == [1e9]


class Hangs(Times):
    """Worker 0 takes 1 s and worker 1 takes 2, but its second job never ends."""

    def seconds(self, worker, draw, start):
        return math.inf if (worker, draw) == (1, 1) else worker + 1.0


IN_FLIGHT, APPLIED, CANCELLED, LOST = map(int, (
    JobStatus.IN_FLIGHT, JobStatus.APPLIED, JobStatus.CANCELLED, JobStatus.LOST
))  # fmt: skip


@pytest.mark.parametrize(
    ("method", "times", "until", "expected"),
    [
        # The server is not notified, so the job stays in flight until the end.
        ("pure", Hangs(), 5.0, [
            (0, 0, 0, 1, APPLIED), (1, 0, 0, 2, APPLIED), (0, 1, 1, 2, APPLIED),
            (1, 2, 2, None, IN_FLIGHT), (0, 3, 2, 3, APPLIED), (0, 4, 3, 4, APPLIED),
            (0, 5, 4, 5, APPLIED), (0, 6, 5, None, IN_FLIGHT),
        ]),
        # The job is lost when its worker fails at 3.5. Its replacement starts at 4 and takes 2 s.
        ("pure", (Hangs(), ScheduledOutages(1, 3.5, 4.0)), 6.0, [
            (0, 0, 0, 1, APPLIED), (1, 0, 0, 2, APPLIED), (0, 1, 1, 2, APPLIED),
            (1, 2, 2, 3.5, LOST), (0, 3, 2, 3, APPLIED), (0, 4, 3, 4, APPLIED),
            (0, 5, 4, 5, APPLIED), (1, 5, 4, 6, APPLIED), (0, 6, 5, 6, APPLIED),
            (1, 7, 6, None, IN_FLIGHT), (0, 8, 6, None, IN_FLIGHT),
        ]),
        # m-Sync takes the first of two at 1 and cancels worker 1. Its second job hangs and is
        # cancelled at 2 like any other.
        ("m-sync:m=1", Hangs(), 2.0, [
            (0, 0, 0, 1, APPLIED), (1, 0, 0, 1, CANCELLED), (0, 1, 1, 2, APPLIED),
            (1, 1, 1, 2, CANCELLED), (0, 2, 2, None, IN_FLIGHT), (1, 2, 2, None, IN_FLIGHT),
        ]),
        # Time advances although no job can end.
        ("sync", Hangs(), 9.0, [
            (0, 0, 0, 1, APPLIED), (1, 0, 0, 2, APPLIED), (0, 1, 2, 3, IN_FLIGHT),
            (1, 1, 2, None, IN_FLIGHT),
        ]),
    ],
)  # fmt: skip
def test_hanging_job_trace(method, times, until, expected):
    """Expected rows: worker, read step, assignment time, arrival time and status."""
    trace = simulate(method, times, n_workers=2, until_time=until)
    jobs = trace.jobs
    wanted = [(*row[:3], math.nan if row[3] is None else row[3], row[4]) for row in expected]
    actual = (jobs.worker, jobs.read_step, jobs.assign_time, jobs.arrival_time, jobs.fate)
    assert_array_equal(np.column_stack(actual), np.array(wanted))
    assert trace.header.end_time == until
    assert train(method, times, until_time=until).trace.equals(trace)


def test_lost_hanging_job_is_replaced():
    """Worker 1 fails at 50, and Random moves its hanging job to worker 0."""
    trace = simulate("random", (Hangs(), ScheduledOutages(1, 50.0)), n_workers=2, until_time=60.0)
    jobs = trace.jobs
    hung = int(np.flatnonzero((jobs.worker == 1) & (jobs.draw == 1))[0])
    assert (jobs.fate[hung], jobs.arrival_time[hung]) == (LOST, 50.0)
    replacements = jobs.worker[jobs.assign_time == 50.0]
    assert replacements.size
    assert (replacements[-1], trace.summary.n_lost) == (0, (jobs.fate == LOST).sum())


@pytest.mark.parametrize(
    "times",
    [Fixed(1e308), "log-normal:sigma=1e300", Hangs()],
    ids=["fixed", "log-normal", "own"],
)
def test_only_hanging_jobs_require_time_limit(times):
    """Training raises the same error; 2 · 10³⁰⁸ overflows to infinity."""
    message = "after .* s no job in flight will ever finish"
    with pytest.raises(AsgradError, match=message) as simulated:
        simulate("sync", times, n_workers=2, steps=500)
    with pytest.raises(AsgradError, match=message) as live:
        train("sync", times, steps=500)
    assert str(simulated.value) == str(live.value)
    assert simulate("sync", times, n_workers=2, until_time=1.7e308).header.end_time == 1.7e308
