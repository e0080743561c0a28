"""Schedules do not depend on the unit of time.

The library is compared with `reference` running on exact fractions, using times and limits that
floating point cannot represent.
"""

from __future__ import annotations

import heapq
import math
import random
from collections.abc import Callable
from fractions import Fraction

import numpy as np
import pytest

from asgrad import methods, simulate, times
from asgrad.engine.replay.plan import count_gradients
from asgrad.trace import Trace
from asgrad.trace.tables import JobStatus
from support import reference

pytestmark = pytest.mark.slow

STATUSES = {
    reference.IN_FLIGHT: JobStatus.IN_FLIGHT,
    reference.APPLIED: JobStatus.APPLIED,
    reference.DROPPED: JobStatus.DROPPED,
    reference.CANCELLED: JobStatus.CANCELLED,
}


def random_method(r: random.Random, n: int) -> tuple[methods.Method, Callable[[list[int]], object]]:
    """Return a random method and a factory for its reference version, given the drawn workers."""
    k, m = r.randint(1, n), r.randint(1, 2 * n)
    return r.choice(
        [
            (methods.Pure(wait=k), lambda tape: reference.Pure(k)),
            (methods.Random(), lambda tape: reference.Taped(tape, n)),
            (methods.Random(k, n + k), lambda tape: reference.Taped(tape, n + k, k)),
            (methods.Shuffled(wait=k), lambda tape: reference.Taped(tape, n, k)),
            (methods.Reshuffling(), reference.Reshuffling),
            (methods.Minibatch(k), lambda tape: reference.Minibatch(tape, k)),
            (methods.MSync(k), lambda tape: reference.MSync(k)),
            (methods.Rennala(m), lambda tape: reference.Rennala(m)),
            (methods.Rennala(m, stop_stale=True), lambda tape: reference.Rennala(m, True)),
            (methods.Ringmaster(k), lambda tape: reference.Ringmaster(k)),
            (methods.Ringmaster(k, stop_stale=True), lambda tape: reference.Ringmaster(k, True)),
            (methods.Ringleader(), lambda tape: reference.Ringleader()),
            (methods.ACE(wait=k > 1), lambda tape: reference.ACE(k > 1)),
        ]
    )


def random_durations(r: random.Random, n: int) -> list[Fraction]:
    """Return exact job durations per worker: equal, few distinct, many, zero or far apart."""
    parts = r.choice([1, 2, 3, 7, 10, 12, 60, 1000])
    few = [Fraction(r.randint(1, 9), parts) for _ in range(3)]
    return r.choice(
        [
            few[:1] * n,
            [r.choice(few) for _ in range(n)],
            [Fraction(r.randint(1, 40), r.choice([parts, 3, 10])) for _ in range(n)],
            [Fraction(r.randint(0, 3), parts) for _ in range(n)],
            [Fraction(r.choice([1, 2, 3, 1000, 10**6]), parts) for _ in range(n)],
        ]
    )


def run_exact(method: object, durations: list[Fraction], jobs: int) -> reference.Run:
    """Return the reference run after `jobs` arrivals."""
    run = reference.Run(
        method,
        n_workers=len(durations),
        duration=lambda worker, draw: durations[worker],
        gradient=lambda x, worker, draw: np.zeros(1),
        x0=np.zeros(1),
    )
    run.method.start(run)
    while len(run.arrival_times) < jobs:
        run.now, _, job = heapq.heappop(run._events)
        if job.fate != reference.CANCELLED:
            run._finish(job)
            run.method.arrive(run, job)
    return run


def n_arrived(trace: Trace) -> int:
    """Return the number of jobs that arrived."""
    ended = ~np.isnan(trace.jobs.arrival_time) & (trace.jobs.fate != JobStatus.CANCELLED)
    return int(ended.sum())


def check_run(seed: int) -> None:
    """Compare a random run with the reference, then with scaled times and with a time limit."""
    r = random.Random(seed)
    n, jobs = r.choice([1, 2, 3, 5, 8, 17]), r.choice([20, 100, 400])
    method, make_reference = random_method(r, n)
    power = Fraction(10) ** r.randint(-99, 99)
    unit = r.choice([Fraction(1), Fraction(1, 3), Fraction(6577, 46189), power])
    durations = [duration * unit for duration in random_durations(r, n)]
    scale = np.array(list(map(float, durations)))

    def run_library(scale: np.ndarray, **limit) -> Trace:
        return simulate(method, times.Fixed(scale), n_workers=n, seed=seed, **limit)

    trace = run_library(scale, jobs=jobs)
    run = run_exact(
        make_reference(run_library(scale, jobs=jobs + 3 * n).jobs.worker.tolist()), durations, jobs
    )
    actual = trace.jobs
    rows = [(job.worker, job.draw, job.read_step, STATUSES[job.fate]) for job in run.jobs]
    assert list(zip(actual.worker, actual.draw, actual.read_step, actual.fate, strict=True)) == rows
    timestamps = [float(job.arrival_time) for job in run.jobs]
    np.testing.assert_allclose(actual.arrival_time, timestamps, rtol=2.0**-43)
    counted = count_gradients(trace, np.arange(trace.n_steps + 1))
    np.testing.assert_array_equal(counted, [0, *run.delivered])

    factor = 2.0 ** r.randint(-200, 200)  # exact: the bits are those of the scaled times
    scaled = run_library(scale * factor, jobs=jobs).jobs
    np.testing.assert_array_equal(scaled.arrival_time, actual.arrival_time * factor)
    for factor in (1000.0, 0.1, 1 / 3, math.pi):
        other = run_library(scale * factor, jobs=jobs).jobs
        for name in ("worker", "draw", "read_step", "fate"):
            np.testing.assert_array_equal(getattr(other, name), getattr(actual, name))

    end = r.choice(run.arrival_times[: jobs // 2])
    # otherwise ties at `end` may be missing from `run`
    if all(durations) and end < run.arrival_times[-1]:
        stopped = run_library(scale, until_time=float(end))
        assert n_arrived(stopped) == sum(timestamp <= end for timestamp in run.arrival_times)
        assert stopped.header.end_time == float(end)
        earlier = run_library(scale, until_time=float(end) * (1 - 1e-11))
        assert n_arrived(earlier) == sum(timestamp < end for timestamp in run.arrival_times)


@pytest.mark.long
@pytest.mark.parametrize("first", range(0, 80, 20))
def test_ties_and_limits_match_exact_arithmetic(first):
    for seed in range(first, first + 20):
        check_run(seed)


@pytest.mark.soak
@pytest.mark.parametrize("first", range(1000, 11_000, 500))
def test_ties_and_limits_soak(first):
    for seed in range(first, first + 500):
        check_run(seed)
