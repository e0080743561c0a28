"""Compare cancellation under links and outages with an independent event loop.

That loop shares no code with the library. After every event it recomputes the times of all messages
and jobs from the decisions so far.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field

import numpy as np
import pytest
from numpy.testing import assert_allclose

import asgrad as ag
from asgrad.trace import JobStatus

INF = math.inf


@dataclass
class Job:
    """A job; `end` is the time of its arrival, cancellation or loss."""

    worker: int
    read_step: int
    assigned: float
    end: float = INF
    fate: JobStatus = JobStatus.IN_FLIGHT
    start: float = INF
    finish: float = INF
    arrival: float = INF


@dataclass
class Workers:
    """Worker times, links and outages; by default, messages take no time."""

    seconds: list[float]
    latency: float = 0.0
    own: tuple[list[float], list[float]] = ([], [])
    """Seconds that a model, and a gradient, takes on each worker's link."""
    shared: tuple[float, float] = (0.0, 0.0)
    """The same for the server's link."""
    changes: list[tuple[float, int, bool]] = field(default_factory=list)
    """(time, worker, True if it goes offline or False if it rejoins)."""


def travel(messages, own, shared, latency):
    """Return the arrival times of messages, given as (send time, worker, job end) in send order.

    A transfer stops when its job ends.
    """
    free, link_free, arrivals = 0.0, dict.fromkeys(range(len(own)), 0.0), []
    for sent, worker, end in messages:
        begin = max(sent, free)
        if begin >= end:
            arrivals.append(INF)
            continue
        received = max(max(begin, link_free[worker]) + own[worker], begin + shared)
        free, link_free[worker] = min(begin + shared, end), min(received, end)
        arrivals.append(received + latency)
    return arrivals


class Loop:
    """A run that calls `decide(loop, worker, read_step)` on arrivals, and with −1 on alarms."""

    def __init__(self, workers, decide, allotted=INF):
        """Every worker has a job at x_0, and an alarm after each assignment."""
        self.workers, self.decide, self.allotted = workers, decide, allotted
        self.n = len(workers.seconds)
        self.now, self.step_times, self.jobs, self.gathered = 0.0, [], [], 0
        self.away, self.owed, self.due = [False] * self.n, [False] * self.n, [INF] * self.n
        for worker in range(self.n):
            self.assign(worker)

    def assign(self, worker):
        """Assign a job; it is lost at once if the worker is offline."""
        job = Job(worker, len(self.step_times), self.now)
        self.jobs.append(job)
        self.due[worker] = self.now + self.allotted
        if self.away[worker]:
            job.end, job.fate, self.owed[worker] = self.now, JobStatus.LOST, True

    def stop(self, worker, fate=JobStatus.CANCELLED):
        """End all jobs of a worker; return True if it had any."""
        unfinished = [job for job in self.jobs if job.worker == worker and job.end == INF]
        for job in unfinished:
            job.end, job.fate = self.now, fate
        return bool(unfinished)

    def restart(self, *workers):
        """Stop some workers and give each of them a job, one after the other."""
        for worker in workers:
            self.stop(worker)
            self.assign(worker)

    def plan(self):
        """Compute all future event times, assuming no further decisions."""
        workers, jobs = self.workers, self.jobs
        ends = [INF if job.fate == JobStatus.APPLIED else job.end for job in jobs]
        sent = [(job.assigned, job.worker, end) for job, end in zip(jobs, ends, strict=True)]
        ready = travel(sent, workers.own[0], workers.shared[0], workers.latency)
        free, done = [0.0] * self.n, []
        for i, (job, received, end) in enumerate(zip(jobs, ready, ends, strict=True)):
            start = max(received, free[job.worker])
            job.start = start if start <= end else INF
            job.finish = job.start + workers.seconds[job.worker]
            if job.finish > end:
                job.finish = INF
            free[job.worker] = min(
                max(free[job.worker], job.finish if received < INF else 0.0), end
            )
            if job.finish < INF:
                done.append((job.finish, i))
        done.sort()
        sent = [(finish, jobs[i].worker, ends[i]) for finish, i in done]
        arrivals = travel(sent, workers.own[1], workers.shared[1], workers.latency)
        for (_, i), arrival in zip(done, arrivals, strict=True):
            jobs[i].arrival = arrival

    def play(self, until):
        """Run until the given time."""
        changes = sorted(self.workers.changes)
        while True:
            self.plan()
            flying = [job for job in self.jobs if job.end == INF]
            first = min(flying, key=lambda job: job.arrival, default=Job(0, 0, 0.0))
            change = changes[0][0] if changes else INF
            self.now = min(first.arrival, change, *self.due)
            if self.now > until:
                return self
            if first.arrival == self.now:
                first.end, first.fate = self.now, JobStatus.APPLIED
                self.decide(self, first.worker, first.read_step)
            elif change == self.now:
                _, worker, self.away[worker] = changes.pop(0)
                if self.away[worker]:
                    self.owed[worker] |= self.stop(worker, JobStatus.LOST)
                elif self.owed[worker]:
                    self.owed[worker] = False
                    self.assign(worker)
            else:
                self.decide(self, self.due.index(self.now), -1)


def ringmaster(max_delay):
    """Algorithm 5: a job is cancelled as soon as its delay reaches R."""

    def decide(run, worker, read_step):
        run.step_times.append(run.now)
        step = len(run.step_times)
        stale = [j.worker for j in run.jobs if j.end == INF and step - j.read_step >= max_delay]
        run.assign(worker)
        run.restart(*stale)

    return decide


def gather(count, restarts):
    """Step after `count` gradients or trials and restart all workers; `restarts` restarts early
    ones.
    """

    def decide(run, worker, read_step):
        run.gathered = (run.gathered + 1) % count
        if run.gathered == 0:
            run.step_times.append(run.now)
            run.restart(*range(run.n))
        elif restarts:
            run.restart(worker)

    return decide


def random_setting(rng):
    """Return a random setting, both for the reference loop and as library worker times."""
    n = int(rng.integers(1, 6))
    seconds = rng.uniform(0.3, 5, n).tolist()
    size, upload = rng.uniform(0, 10, 2) * (rng.random(2) < 0.8)
    bandwidth, shared = rng.uniform(3, 50, n), rng.uniform(3, 60)
    latency = float(rng.uniform(0, 0.5))
    links = ag.times.Links(latency, bandwidth.tolist(), shared, float(size), float(upload))
    times = [ag.times.Fixed(seconds), links]
    own = (size / bandwidth).tolist(), (upload / bandwidth).tolist()
    workers = Workers(seconds, latency, own, (size / shared, upload / shared))
    rows = [
        (worker, begin, begin + rng.uniform(0.1, 8))
        for worker in range(n)
        for begin in (rng.uniform(0.1, 10), rng.uniform(18, 25))
        if rng.random() < 0.4
    ]
    if rows:
        times.append(ag.times.ScheduledOutages(*map(list, zip(*rows, strict=True))))
        for worker, begin, end in rows:
            workers.changes += [(begin, worker, True), (end, worker, False)]
    return workers, tuple(times)


@pytest.mark.parametrize("seed", range(6))
@pytest.mark.parametrize("method", ["ringmaster", "m-sync", "rennala", "mindflayer"])
@pytest.mark.filterwarnings("ignore:.*no gradient arrived")
def test_cancellation_matches_reference_loop(method, seed):
    rng = np.random.default_rng([seed, len(method)])
    workers, times = random_setting(rng)
    n, count, allotted = len(workers.seconds), int(rng.integers(1, 7)), float(rng.uniform(0.5, 8))
    m = min(count, n)
    text, decide, limit = {
        "ringmaster": (f"max_delay={count},stop_stale=true", ringmaster(count), INF),
        "m-sync": (f"m={m}", gather(m, False), INF),
        "rennala": (f"batch={count},stop_stale=true", gather(count, True), INF),
        "mindflayer": (f"allotted={allotted!r},trials={count}", gather(count, True), allotted),
    }[method]
    until = 30.0
    expected = Loop(workers, decide, limit).play(until)
    trace = ag.simulate(f"{method}:{text}", times, n_workers=n, until_time=until)
    assert_allclose(trace.step_times, expected.step_times, rtol=1e-9)
    jobs = trace.jobs
    statuses = np.where(np.isin(jobs.fate, (JobStatus.CANCELLED, JobStatus.LOST)), jobs.fate, 0)
    actual = [jobs.worker, jobs.read_step, statuses, jobs.assign_time, jobs.start_time]
    expected_rows = [
        (
            job.worker,
            job.read_step,
            job.fate if job.fate in (JobStatus.CANCELLED, JobStatus.LOST) else 0,
            *(
                timestamp if timestamp <= min(job.end, until) else math.nan
                for timestamp in (job.assigned, job.start, job.finish, job.end)
            ),
        )
        for job in expected.jobs
    ]
    actual += [jobs.finish_time, jobs.arrival_time]
    assert_allclose(np.transpose(actual), expected_rows, rtol=1e-9, atol=1e-9)
