"""Timed rounds in virtual time, against a reference in exact arithmetic."""

from __future__ import annotations

import math
from dataclasses import dataclass
from fractions import Fraction

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from numpy.testing import assert_allclose, assert_array_equal

import asgrad as ag
from asgrad.engine.replay.replay import replayed_models
from asgrad.methods import TimedRounds
from asgrad.trace import JobStatus

pytestmark = pytest.mark.slow


@dataclass
class Task:
    """A job of the reference."""

    row: int
    read_step: int
    assigned: Fraction
    work: int
    arrives: Fraction
    expected: Fraction | float


class Reference:
    """Timed rounds for constant speeds and a constant latency, with sets instead of counters."""

    def __init__(self, method: TimedRounds, times: list[Fraction], latency: Fraction):
        self.method, self.times, self.latency = method, times, latency
        self.present, self.waiting, self.running = set(range(len(times))), set(), {}
        self.n_replies = [0] * len(times)
        self.now, self.length, self.deadline = Fraction(0), 0, None
        self.jobs, self.steps, self.replies = [], [], []
        self.begin_round()

    def give(self, worker, seconds, is_awaited):
        time, expected = self.times[worker], self.now + (seconds or 0)
        work = self.method.first if seconds is None else max(1, seconds // time)
        if seconds is not None and self.n_replies[worker]:
            expected = self.now + max(seconds, time) + 2 * self.latency
        arrives = self.now + work * time + 2 * self.latency
        self.running[worker] = Task(
            len(self.jobs), len(self.steps), self.now, work, arrives,
            expected if is_awaited else math.inf,
        )  # fmt: skip
        self.jobs.append((worker, len(self.steps), work, self.now))

    def give_rest(self, worker):
        left = max(self.end - self.now, 0) if self.length else None
        self.give(worker, left, left and self.n_replies[worker] and self.times[worker] <= left)

    def begin_round(self):
        self.overhead = 2 * self.latency * any(self.n_replies[w] for w in self.present)
        oldest = self.now - 3 * self.length - 2 * self.latency
        stalled = {w for w, task in self.running.items() if task.assigned < oldest}
        known = [self.times[w] for w in self.present - stalled if self.n_replies[w] >= 2]
        previous, self.length = self.length, Fraction(self.method.seconds or 0)
        if known and not self.length:
            base = self.method.steps * min(known)
            self.length = min(max(base, 4 * self.overhead), 4 * base, 2 * previous or math.inf)
        self.end, self.deadline, self.waiting = self.now + self.length, None, set()
        for worker in sorted(self.present - set(self.running)):
            self.give(worker, self.length or None, True)

    def receive(self, worker):
        task = self.running.pop(worker)
        self.n_replies[worker] += 1
        delay = len(self.steps) - task.read_step
        if is_used := delay <= self.method.max_delay:
            self.replies.append((task.row, task.work if self.method.weights == "samples" else 1))
        if is_used and (delay == 0 or self.end - self.now < self.times[worker] <= self.length):
            self.waiting.add(worker)
        else:
            self.give_rest(worker)
        self.step_if_complete(self.now - task.assigned)

    def step_if_complete(self, duration=0, is_forced=False):
        has_quorum = len(self.waiting) >= min(self.method.quorum, len(self.present))
        if self.deadline is None and self.replies and has_quorum:
            end = self.end + self.overhead
            if self.method.grace is None:
                grace = Fraction(max(self.length + self.overhead, duration), 4) + self.overhead
                self.deadline = max(self.now, end) + grace
            else:
                self.deadline = max(self.now + Fraction(self.method.grace), end)
        if self.deadline is None:
            return
        current = [task for task in self.running.values() if task.read_step == len(self.steps)]
        if is_forced or all(task.expected > self.deadline for task in current):
            total = sum(weight for _, weight in self.replies)
            self.steps.append((self.now, [(row, weight / total) for row, weight in self.replies]))
            self.replies = []
            self.begin_round()

    def toggle(self, worker):
        self.present ^= {worker}
        self.waiting.discard(worker)
        self.running.pop(worker, None)
        self.n_replies[worker] = 0
        if not self.running and not self.replies:
            self.begin_round()
        self.step_if_complete()
        for idle in sorted(self.present - self.waiting - set(self.running)):
            self.give_rest(idle)

    def run(self, n_steps, toggles):
        while len(self.steps) < n_steps:
            events = [(task.arrives, 0, task.row, w) for w, task in self.running.items()]
            events += [(time, 1, 0, worker) for time, worker in toggles[:1]]
            events += [(self.deadline, 2, 0, 0)] if self.deadline is not None else []
            self.now, kind, _, worker = min(events)
            if kind == 0:
                self.receive(worker)
            elif kind == 1:
                self.toggle(toggles.pop(0)[1])
            else:
                self.step_if_complete(is_forced=True)
        return self


@settings(max_examples=150, deadline=None, derandomize=True)
@given(data=st.data())
def test_matches_reference(data):
    draw = data.draw
    times = draw(
        st.lists(st.sampled_from([0.25, 0.5, 1.0, 1.75, 3.0, 40.0]), min_size=1, max_size=5)
    )
    latency = draw(st.sampled_from([0.0, 0.125, 2.0]))
    if latency:  # links order simultaneous arrivals differently
        times = [time + worker**2 / 4096 for worker, time in enumerate(times)]
    seconds = draw(st.sampled_from([None, 0.5, 4.0]))
    method = TimedRounds(
        seconds, draw(st.integers(1, len(times))),
        draw(st.sampled_from([None, 0.0, 1.5])), draw(st.integers(0, 3)),
        draw(st.sampled_from(["uniform", "samples"])),
        **({} if seconds else {"steps": draw(st.sampled_from([1, 6]))}),
    )  # fmt: skip
    worker, begin = draw(st.integers(0, len(times) - 1)), draw(st.integers(0, 20)) + 2**-14
    end = begin + draw(st.integers(1, 20)) + 2**-15
    model = ag.times.Fixed(times), ag.times.ScheduledOutages(worker, begin, end)
    model += (ag.times.Links(latency),) * (latency > 0)
    trace = ag.simulate(method, model, n_workers=len(times), steps=12)
    toggles = [(Fraction(begin), worker), (Fraction(end), worker)]
    expected = Reference(method, list(map(Fraction, times)), Fraction(latency)).run(12, toggles)

    jobs, used = trace.jobs, trace.contributions
    assert_allclose(trace.step_times, [float(time) for time, _ in expected.steps], rtol=1e-12)
    actual = np.column_stack([jobs.worker, jobs.read_step, jobs.work, jobs.assign_time])
    assert_allclose(actual, np.array(expected.jobs, float), rtol=1e-12)
    rows = [(step, *reply) for step, (_, replies) in enumerate(expected.steps) for reply in replies]
    assert_allclose(np.column_stack([used.first_step, used.job, used.weight]), rows, rtol=1e-15)


PACED = "rounds:steps=20"


def last_works(trace: ag.Trace) -> list[int]:
    """Return the work of each worker's last delivered job."""
    jobs = trace.jobs
    return [jobs.work[jobs.delivered & (jobs.worker == w)][-1] for w in range(trace.n_workers)]


class Changing(ag.times.Times):
    """Workers that take 0.1 s per gradient, except for `worker` between `begin` and `end`."""

    def __init__(self, worker, seconds, begin, end=math.inf):
        self.change = worker, seconds, begin, end

    def seconds(self, worker, draw, start):
        changed, seconds, begin, end = self.change
        return seconds if worker == changed and begin <= start < end else 0.1


def test_fastest_worker_takes_the_given_steps():
    trace = ag.simulate(PACED, "fixed:0.1/0.1/0.2/0.4", n_workers=4, steps=8)
    assert last_works(trace) == [20, 20, 10, 5]
    assert_allclose(np.diff(trace.step_times)[2:], 2.0)


def test_rounds_follow_a_new_fastest_worker():
    trace = ag.simulate(PACED, Changing(1, 0.025, 10.0), n_workers=2, steps=40)
    assert last_works(trace) == [5, 20]


def test_slow_first_step_does_not_lengthen_rounds():
    trace = ag.simulate(PACED, Changing(0, 30.0, 0.0, 1.0), n_workers=1, steps=5)
    assert trace.jobs.work.tolist() == [2, 2, 20, 20, 20, 20]


def test_pause_does_not_inflate_later_rounds():
    trace = ag.simulate(PACED, Changing(0, 120.0, 10.0, 11.0), n_workers=1, steps=30)
    assert np.diff(trace.step_times).max() > 100  # the pause took place
    assert trace.jobs.work.max() <= 8 * 20
    assert last_works(trace) == [20]


@pytest.mark.parametrize(("latency", "work"), [(1, 20), (5, 40), (100, 80)])
def test_communication_lengthens_rounds_up_to_cap(latency, work):
    trace = ag.simulate(PACED, f"fixed:1+links:latency={latency}", n_workers=2, steps=6)
    assert last_works(trace) == [work, work]


@pytest.mark.parametrize("seconds", [math.inf, 50.0])
def test_stalled_worker_delays_one_round_by_a_quarter(seconds):
    trace = ag.simulate(PACED, Changing(0, seconds, 5.0), n_workers=3, steps=20)
    assert_allclose(np.sort(np.diff(trace.step_times)[1:]), [2.0] * 17 + [2.5])


def test_step_when_last_missing_worker_leaves():
    times = ag.times.Fixed([1.0, math.inf]), ag.times.ScheduledOutages(1, 7.0, math.inf)
    trace = ag.simulate("rounds:seconds=4,quorum=2", times, n_workers=2, steps=2)
    assert trace.step_times.tolist() == [7.0, 11.0]


def test_late_reply_is_used_or_dropped():
    for max_delay, status in ((2, JobStatus.APPLIED), (1, JobStatus.DROPPED)):
        method = TimedRounds(2.0, grace=0.0, max_delay=max_delay)
        trace = ag.simulate(method, "fixed:1/5", n_workers=2, steps=3)
        assert trace.jobs.fate[1] == status  # it arrives at 5 s, after the steps at 2 and 4 s


CONDITIONS = "exponential+links:latency=0.5+outages:uptime=30,downtime=10+phases"
PROBLEM = ag.problems.Quadratic(np.linspace(0.1, 1, 7), n_workers=4, noise=0.1)


@pytest.mark.filterwarnings("ignore:train. the run ended without")
@pytest.mark.parametrize("dtype", ["float32", "float64"])
@pytest.mark.parametrize(
    "recipe",
    ["rounds+nesterov", "rounds:seconds=3,quorum=2,weights=samples+top-k", "rounds+polynomial"],
)
def test_virtual_training_equals_simulation_and_replay(recipe, dtype, tmp_path):
    recipe += "+local-steps:stepsize=0.01"
    trace = ag.simulate(recipe, CONDITIONS, n_workers=4, steps=25)
    options = {"workers": ag.Virtual(CONDITIONS), "dtype": dtype}
    options["checkpoints"] = ag.Checkpoints(tmp_path)
    for n_jobs in (5, 14, 23):  # some of these stop in mid-round
        ag.train(PROBLEM, recipe, 0.002, jobs=n_jobs, resume=n_jobs > 5, **options)
    run = ag.train(PROBLEM, recipe, 0.002, steps=25, resume=True, **options)
    for name in ("worker", "draw", "work", "start_time", "finish_time", "arrival_time", "fate"):
        assert_array_equal(getattr(run.trace.jobs, name), getattr(trace.jobs, name), name)
    (replayed,) = replayed_models(trace, PROBLEM, 0.002, [25], dtype=dtype)
    assert_array_equal(run.model.ravel(), replayed.ravel())


def test_step_is_weighted_mean():
    """Without noise, a job of w gradients at x delivers w A x."""
    curvatures, x0 = np.array([0.5, 1.0]), np.ones(2)
    problem = ag.problems.Quadratic(curvatures, n_workers=2)
    gradient = problem.full_gradient(x0)
    for weights, mean_work in (("uniform", (6 + 2) / 2), ("samples", (36 + 4) / 8)):
        method = TimedRounds(6.0, weights=weights)
        run = ag.train(problem, method, 0.01, workers=ag.Virtual("fixed:1/3"), steps=1, x0=x0)
        assert_allclose(run.model.ravel(), x0 - 0.01 * mean_work * gradient, rtol=1e-14)


def test_threads_convert_seconds_to_steps():
    workers = ag.Threads(sleep="fixed:0.001")
    run = ag.train(PROBLEM, "rounds:quorum=4,steps=5", 0.002, workers=workers, steps=6)
    assert run.trace.jobs.work.max() > 2
    (replayed,) = replayed_models(run.trace, PROBLEM, 0.002, [6])
    assert_array_equal(run.model.ravel(), replayed.ravel())


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"seconds": 0}, "seconds"),
        ({"seconds": math.inf}, "seconds"),
        ({"grace": math.nan}, "grace"),
        ({"quorum": 0}, "quorum"),
        ({"quorum": 3}, "quorum must be at most 2"),
        ({"max_delay": -1}, "max_delay"),
        ({"weights": "work"}, "weights must be 'uniform', .* or 'workers', got 'work'"),
        ({"steps": 40_000}, "steps"),
        ({"first": 0}, "first"),
        ({"communication": 1.5}, "communication"),
        ({"stretch": 0.5}, "stretch"),
    ],
)
def test_invalid_parameters(options, message):
    with pytest.raises(ag.AsgradError, match=f"TimedRounds: {message}"):
        TimedRounds(**options).begin(2, 0)
