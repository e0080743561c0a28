"""Runs that would never end are refused, and jobs that never end are not: simulated and live."""

from __future__ import annotations

import math
import sys

import numpy as np
import pytest
from numpy.testing import assert_array_equal

import asgrad as ag
from asgrad.engine.simulation import simulate
from asgrad.engine.simulation import stall_detection as patience
from asgrad.errors import AsgradError
from asgrad.times import Fixed, ScheduledOutages, Times
from asgrad.trace import JobStatus

PROBLEM = ag.problems.Tridiagonal(4, n_workers=2)


def train(method, times, **limits):
    """Run on virtual workers; look at the model at its beginning and end alone."""
    workers = ag.Virtual(times)
    return ag.train(PROBLEM, method, 0.1, workers=workers, evaluate_every=None, **limits)


class Own(ag.Method):
    """Gives everyone a job, and has an alarm."""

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


class Jealous(Own):
    """Steps with worker 1 alone, and has it begin anew whenever worker 0 arrives."""

    def arrive(self, server, worker, read_step):
        server.apply()
        if worker == 1:
            server.take_step()
        server.assign(worker)
        server.restart(1)


HIT = "fixed+outages:uptime=0.01,downtime=0.01"


@pytest.mark.parametrize(
    ("method", "times", "limits", "said"),
    [
        ("mindflayer:allotted=0.5", "fixed", ["jobs"], "no gradient arrived from 0 to"),
        ("pure", HIT, ["jobs"], "no gradient arrived from"),
        ("random", HIT, ["steps"], "no step was taken from"),
        ("pure", HIT, ["steps", "jobs"], "no step was taken and no gradient arrived from"),
        (Own(["drop"]), "fixed", ["steps"], "no step was taken from"),
        (Own(["apply"]), "fixed", ["steps"], "no step was taken from"),
        (Jealous(), "linear", ["steps"], "no step was taken from"),
        (Own(every=0.0), "fixed", ["jobs"], "time stands still at 0 s"),
        (Own(every=0.0), "fixed", ["until_time"], "0 seconds; give alarms times above 0"),
        ("pure", "fixed:scale=0", ["until_time"], "give worker times above 0, or a limit on jobs"),
        (Own(every=0.5), Fixed(math.inf), ["jobs"], "no gradient arrived from"),
    ],
)
def test_a_run_that_comes_no_nearer_to_its_end_is_refused(monkeypatch, method, times, limits, said):
    """In one line; some arrivals, or a limit in time that is reached, end it."""
    monkeypatch.setattr(patience, "_EVENTS", 200)
    monkeypatch.setattr(patience, "_GATHERED", 400)
    monkeypatch.setattr(patience, "_EVENTS_A_WORKER", 10)
    monkeypatch.setattr(sys.modules["asgrad.engine.simulation.simulate"], "_PILOT", 100)
    monkeypatch.setattr(sys.modules["asgrad.engine.simulation.simulate"], "_EVENTS_A_CALL", 100)
    wanted = dict.fromkeys(limits, 10)
    for run in (train, lambda *args, **options: simulate(*args, n_workers=2, **options)):
        with pytest.raises(AsgradError, match=said) as caught:
            run(method, times, **wanted)
        assert "\n" not in str(caught.value)
        if "stands still" not in str(caught.value):
            run(method, times, **wanted, until_time=30.0)


def test_a_method_may_wait_long_for_a_step():
    """Rennala gathers 300 000 gradients of equal workers, three a second.

    Of the first three after a step two had begun before it: one second more.
    """
    summary = simulate("rennala:batch=300000", "fixed", n_workers=3, steps=2, record=False)
    assert (summary.n_steps, summary.end_time) == (2, 200_001)


def test_rare_arrivals_are_waited_for():
    """A job takes 1 s with probability 10⁻³, else 1000 s, and all are called off after 1.5 s."""
    times = "fixed:scale=1+mixture:share=0.999,factor=1000"
    trace = simulate("mindflayer:allotted=1.5", times, n_workers=2, jobs=30)
    assert trace.summary.n_computed == 30
    assert trace.summary.n_cancelled > 10_000


def test_alarms_that_lie_far_apart_take_no_longer_on_virtual_workers():
    """Two trials of 10⁹ s, neither in time."""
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
        # Nobody tells the server: the job is under way to the end of the run.
        ("pure", Hangs(), 5.0, [
            (0, 0, 0, 1, APPLIED), (1, 0, 0, 2, APPLIED), (0, 1, 1, 2, APPLIED),
            (1, 2, 2, None, IN_FLIGHT), (0, 3, 2, 3, APPLIED), (0, 4, 3, 4, APPLIED),
            (0, 5, 4, 5, APPLIED), (0, 6, 5, None, IN_FLIGHT),
        ]),
        # Its worker goes at 3.5: then it is lost, and another follows when the worker is back, at
        # 4; that, its third, takes 2 s.
        ("pure", (Hangs(), ScheduledOutages(1, 3.5, 4.0)), 6.0, [
            (0, 0, 0, 1, APPLIED), (1, 0, 0, 2, APPLIED), (0, 1, 1, 2, APPLIED),
            (1, 2, 2, 3.5, LOST), (0, 3, 2, 3, APPLIED), (0, 4, 3, 4, APPLIED),
            (0, 5, 4, 5, APPLIED), (1, 5, 4, 6, APPLIED), (0, 6, 5, 6, APPLIED),
            (1, 7, 6, None, IN_FLIGHT), (0, 8, 6, None, IN_FLIGHT),
        ]),
        # m-Sync takes the first of two, at 1, and calls worker 1 off; it has a second job then,
        # which hangs and is called off at 2 like any other.
        ("m-sync:m=1", Hangs(), 2.0, [
            (0, 0, 0, 1, APPLIED), (1, 0, 0, 1, CANCELLED), (0, 1, 1, 2, APPLIED),
            (1, 1, 1, 2, CANCELLED), (0, 2, 2, None, IN_FLIGHT), (1, 2, 2, None, IN_FLIGHT),
        ]),
        # Nobody works any more, and time passes all the same.
        ("sync", Hangs(), 9.0, [
            (0, 0, 0, 1, APPLIED), (1, 0, 0, 2, APPLIED), (0, 1, 2, 3, IN_FLIGHT),
            (1, 1, 2, None, IN_FLIGHT),
        ]),
    ],
)  # fmt: skip
def test_a_job_that_never_ends(method, times, until, expected):
    """Worker, read step, assignment, arrival and fate of every job, by hand."""
    trace = simulate(method, times, n_workers=2, until_time=until)
    jobs = trace.jobs
    wanted = [(*row[:3], math.nan if row[3] is None else row[3], row[4]) for row in expected]
    found = (jobs.worker, jobs.read_step, jobs.assign_time, jobs.arrival_time, jobs.fate)
    assert_array_equal(np.column_stack(found), np.array(wanted))
    assert trace.header.end_time == until
    assert train(method, times, until_time=until).trace.equals(trace)


def test_a_lost_job_that_never_ended_has_an_heir():
    """Random's jobs go to anyone: worker 1 goes at 50, and worker 0 takes over what hung there."""
    trace = simulate("random", (Hangs(), ScheduledOutages(1, 50.0)), n_workers=2, until_time=60.0)
    jobs = trace.jobs
    hung = int(np.flatnonzero((jobs.worker == 1) & (jobs.draw == 1))[0])
    assert (jobs.fate[hung], jobs.arrival_time[hung]) == (LOST, 50.0)
    heirs = jobs.worker[jobs.assign_time == 50.0]
    assert heirs.size
    assert (heirs[-1], trace.summary.n_lost) == (0, (jobs.fate == LOST).sum())


@pytest.mark.parametrize(
    "times",
    [Fixed(1e308), "log-normal:sigma=1e300", Hangs()],
    ids=["fixed", "log-normal", "own"],
)
def test_if_no_job_ever_ends_the_run_is_refused_unless_time_ends_it(times):
    """Live in the same words; 2 · 10³⁰⁸ is no number any more."""
    said = "at least one job must end, but after .* s none that is under way ever does"
    with pytest.raises(AsgradError, match=said) as simulated:
        simulate("sync", times, n_workers=2, steps=500)
    with pytest.raises(AsgradError, match=said) as live:
        train("sync", times, steps=500)
    assert str(simulated.value) == str(live.value)
    assert simulate("sync", times, n_workers=2, until_time=1.7e308).header.end_time == 1.7e308
