"""Tests of per-worker random streams and of user-defined worker times."""

from __future__ import annotations

import itertools

import numpy as np
import pytest

import asgrad as ag
from asgrad.engine.simulation import simulate
from asgrad.methods import Pure, Random, Ringmaster
from asgrad.times import (
    Exponential,
    Fixed,
    HalfNormal,
    Linear,
    LogNormal,
    Normal,
    Poisson,
    Stragglers,
    Times,
    Uniform,
)
from asgrad.times.base import ScaledTimes
from asgrad.trace import JobStatus

RANDOM = [
    Poisson(),
    Normal(),
    Uniform(),
    Exponential(),
    LogNormal(),
    HalfNormal(),
    Stragglers(0.0, 2.0, Exponential()),
]
every_random = pytest.mark.parametrize("times", RANDOM, ids=lambda times: times.label)


def table(times: Times, n_workers: int, seed: int, n_draws: int = 30) -> np.ndarray:
    """The time of every draw of every worker, of shape (n_workers, n_draws)."""
    clock = times.begin(n_workers, seed)
    head = clock.scales, clock.shape, clock.key
    return np.array(
        [[clock.seconds(*head, i, d, 0.0) for d in range(n_draws)] for i in range(n_workers)]
    )


@every_random
def test_duration_depends_on_seed_worker_and_draw(times):
    first = table(times, 4, seed=9)
    np.testing.assert_array_equal(first, table(times, 4, seed=9))
    clock = times.begin(4, 9)
    for worker, draw in reversed(list(itertools.product(range(4), range(30)))):
        got = clock.seconds(clock.scales, clock.shape, clock.key, worker, draw, 3.0)
        assert got == first[worker, draw]
    assert (first != table(times, 4, seed=10)).mean() > 0.5


@every_random
def test_adding_workers_keeps_existing_durations(times):
    np.testing.assert_array_equal(table(times, 4, 9), table(times, 7, 9)[:4])


@every_random
def test_simulation_uses_sampled_durations(times):
    # For any method, the arrival time is exactly the start time plus the draw's duration.
    expected = table(times, 4, seed=3, n_draws=200)
    for method in (Pure(), Random(concurrency=6), Ringmaster(max_delay=2, stop_stale=True)):
        jobs = simulate(method, times, n_workers=4, steps=60, seed=3).jobs
        arrived = ~np.isnan(jobs.arrival_time) & (jobs.fate != JobStatus.CANCELLED)
        assert arrived.sum() >= 60
        seconds = expected[jobs.worker[arrived], jobs.draw[arrived]]
        np.testing.assert_array_equal(
            jobs.arrival_time[arrived], jobs.start_time[arrived] + seconds
        )


@every_random
def test_durations_are_independent_of_method_stream(times):
    # The Random method uses the seed too, which must not change the durations.
    drawn, plain = (
        simulate(method, times, n_workers=4, steps=40, seed=3).jobs for method in (Random(), Pure())
    )
    for jobs in (drawn, plain):
        first = jobs.draw == 0  # the job that every worker starts with
        np.testing.assert_array_equal(jobs.worker[first], range(4))
        expected = table(times, 4, 3)[:, 0]
        arrived = ~np.isnan(jobs.arrival_time[first])
        assert arrived.sum() >= 3
        np.testing.assert_array_equal(jobs.arrival_time[first][arrived], expected[arrived])


class Growing(Times):
    """Worker i's d-th job takes 1 + i + d seconds."""

    def seconds(self, worker, draw, start):
        return 1 + worker + draw


class Outage(Times):
    """One second a job, but nothing happens between seconds 2 and 10."""

    def seconds(self, worker, draw, start):
        end = start + 1.0
        return 1.0 if end <= 2.0 else 9.0


class PythonLinear(Times):
    """`Linear`, written in plain Python."""

    def seconds(self, worker, draw, start):
        return float(worker + 1)


def test_user_times_determine_step_times():
    # Worker 0 takes 1, 2, 3, ... seconds: it arrives at 1, 3, 6, 10; worker 1 at 2, 5, 9.
    trace = simulate(Pure(), Growing(), n_workers=2, steps=7)
    assert trace.step_times.tolist() == [1, 2, 3, 5, 6, 9, 10]
    used = trace.contributions.job
    assert trace.jobs.worker[used].tolist() == [0, 1, 0, 1, 0, 1, 0]
    assert trace.header.times == "Growing"


def test_user_times_receive_start_time():
    # Jobs start at 0, 1 and 2; the third would end at 3, in the outage: it ends at 11.
    trace = simulate(Pure(), Outage(), n_workers=1, steps=3)
    assert trace.step_times.tolist() == [1, 2, 11]


@pytest.mark.parametrize("method", [Pure(), Random(), Ringmaster(max_delay=2)])
def test_user_times_match_builtin(method):
    own, built_in = (
        simulate(method, times, n_workers=3, steps=50, seed=4)
        for times in (PythonLinear(), Linear())
    )
    for actual, expected in zip(
        (*own.jobs, *own.contributions, own.step_times),
        (*built_in.jobs, *built_in.contributions, built_in.step_times),
        strict=True,
    ):
        np.testing.assert_array_equal(actual, expected, strict=True)


class Broken(Times):
    """Returns an invalid duration for worker 1, draw 2."""

    def __init__(self, bad: float):
        self.bad = bad

    def seconds(self, worker, draw, start):
        return self.bad if (worker, draw) == (1, 2) else 1.0


@pytest.mark.parametrize(
    ("bad", "message"),
    [(-1.0, "-1"), (-1e-300, "-1e-300"), (float("nan"), "nan"), (-float("inf"), "-inf")],
)
@pytest.mark.parametrize("record", [True, False])
def test_invalid_duration_is_reported_when_reached(error_line, bad, message, record):
    def run(steps: int):
        return simulate(Pure(), Broken(bad), n_workers=3, steps=steps, record=record)

    run(4)  # the bad time belongs to a job that starts later
    text = error_line(lambda: run(20))
    assert text.startswith("Broken: the duration of a job must be >= 0")
    assert f"got {message} for worker 1, draw 2." in text


@pytest.mark.parametrize("bad", [None, "1", [1.0], np.ones(2), 1j])
def test_non_numeric_duration_is_rejected(error_line, bad):
    text = error_line(lambda: simulate(Pure(), Broken(bad), n_workers=3, steps=20))
    assert text.startswith("Broken: seconds of worker 1, draw 2 must be a number, got ")


def test_wrong_signature_is_rejected(error_line):
    class Short(Times):
        """Lacks the `start` parameter."""

        def seconds(self, worker, draw):
            return 1.0

    text = error_line(lambda: simulate(Pure(), Short(), n_workers=2, steps=3))
    expected = "Short: seconds must take the parameters (worker, draw, start), got (worker, draw)."
    assert text == expected


def test_rng_is_passed_by_keyword(error_line):

    class Between(Times):
        """Takes `rng` in the position of `start`."""

        def seconds(self, worker, draw, rng, start):
            return 1.0

    class Starred(Times):
        """Takes `rng` as a keyword-only parameter."""

        def seconds(self, worker, draw, start, *, rng):
            return 1.0 + rng.random()

    assert error_line(lambda: simulate(Pure(), Between(), n_workers=2, steps=3)) == (
        "Between: seconds must take the parameters (worker, draw, start, rng), got "
        "(worker, draw, rng, start)."
    )
    assert simulate(Pure(), Starred(), n_workers=2, steps=3).n_steps == 3


def test_zero_duration_is_allowed():
    trace = simulate(Pure(), Fixed(0), n_workers=2, steps=10)
    assert trace.step_times.tolist() == [0.0] * 10


class RandomTimes(Times):
    """Exponential times drawn from the given generator."""

    def seconds(self, worker, draw, start, rng):
        return rng.exponential(worker + 1)


def test_user_rng_depends_on_seed_worker_and_draw():
    first = table(RandomTimes(), 3, seed=9)
    np.testing.assert_array_equal(first, table(RandomTimes(), 5, seed=9)[:3])
    assert np.unique(first).size == first.size
    assert (first != table(RandomTimes(), 3, seed=10)).all()
    # The sample means of 400 draws are within 4 standard errors of the true means.
    means = table(RandomTimes(), 2, seed=1, n_draws=400).mean(axis=1)
    np.testing.assert_allclose(means, [1.0, 2.0], rtol=4 / 20)


def test_user_random_times_are_reproducible():
    times = RandomTimes()
    one, two, other = (
        simulate(Pure(), times, n_workers=3, steps=40, seed=seed).step_times for seed in (5, 5, 6)
    )
    np.testing.assert_array_equal(one, two)
    assert (one != other).all()


@pytest.mark.parametrize("random_draw", [0, 2])
@pytest.mark.parametrize("random_worker", [0, 2, 4])
@pytest.mark.parametrize("name", ["random", "integers"])
def test_unseeded_generator_is_rejected(error_line, name, random_worker, random_draw):
    class Unseeded(Times):
        """Draws from a generator that the run's seed does not control."""

        rng = np.random.default_rng(3)

        def seconds(self, worker, draw, start):
            result = self.rng.random() if name == "random" else self.rng.integers(1, 7)
            return result if (worker, draw) == (random_worker, random_draw) else 1.0

    text = error_line(lambda: simulate(Pure(), Unseeded(), n_workers=5, steps=4))
    arguments = f"worker={random_worker}, draw={random_draw}, start=0.0"
    assert text.startswith(
        f"Unseeded: seconds({arguments}) must return the same value on every call"
    )
    assert "add a parameter `rng`" in text


def test_errors_in_unreached_draws_are_ignored():

    class Recorded(Times):
        """One job's time for each of two workers."""

        def seconds(self, worker, draw, start):
            return [[1.0], [2.0]][worker][draw]

    assert simulate(Pure(), Recorded(), n_workers=2, jobs=0).n_jobs == 2
    with pytest.raises(IndexError):
        simulate(Pure(), Recorded(), n_workers=2, jobs=2)


@pytest.mark.parametrize("bad", [-1.0, float("nan"), float("inf")])
def test_invalid_duration_fails_training_job(bad):
    class Asleep(Broken):
        """Returns an invalid duration for the second job."""

        def seconds(self, worker, draw, start):
            return self.bad if draw == 1 else 0.0

    problem = ag.problems.Tridiagonal(4, n_workers=1)
    workers = ag.Threads(sleep=Asleep(bad))
    result = ag.train(problem, Pure(), 0.01, workers=workers, steps=3)
    expected = f"the time of worker 0 for draw 1 must be finite and >= 0, got {bad:g}."
    assert len(result.failures) == 1
    assert expected in result.failures[0]


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({}, "must be a function seconds(scales, shape, key, worker, draw, start), got none."),
        ({"kernel": lambda self, worker: 1.0}, "must take the parameters (scales, shape, key, "),
    ],
)
def test_scaled_times_subclass_requires_kernel(error_line, changes, message):
    own = type("Own", (ScaledTimes,), changes)()
    text = error_line(lambda: simulate(Pure(), own, n_workers=2, steps=3))
    assert text.startswith(f"Own: kernel {message}")
