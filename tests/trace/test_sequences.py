"""Tests of the arrival, assignment and concurrency sequences, and of truncating a trace."""

from __future__ import annotations

import numpy as np
import pytest
from numpy.testing import assert_array_equal

import asgrad as ag
from asgrad.errors import TraceError
from asgrad.trace import sequences


def test_sequences_match_hand_computed_run():
    """Two workers take 1 and 2 seconds; in a tie the older job arrives first.

    time     arrives      assigned
    0                     0, 1 at x_0
    1        0 (x_0)      0 at x_1
    2        1 (x_0)      1 at x_2
    2        0 (x_1)      0 at x_3
    3        0 (x_3)      0 at x_4
    """
    trace = ag.simulate("pure", "linear", n_workers=2, steps=4)
    arrived, assigned = sequences.arrivals(trace), sequences.assignments(trace)
    assert arrived.worker.tolist() == [0, 1, 0, 0]
    assert arrived.read_step.tolist() == [0, 0, 1, 3]
    assert assigned.worker.tolist() == [0, 1, 0, 0]
    assert assigned.read_step.tolist() == [1, 2, 3, 4]
    times, counts = sequences.concurrency(trace)
    assert times.tolist() == [0, 1, 2, 3]
    assert counts.tolist() == [2, 2, 2, 2]


def test_concurrency_drops_while_workers_wait():
    """Synchronous SGD on workers that take 1, 2 and 3 seconds."""
    trace = ag.simulate("sync", "linear", n_workers=3, steps=2)
    times, counts = sequences.concurrency(trace)
    assert times.tolist() == [0, 1, 2, 3, 4, 5, 6]
    assert counts.tolist() == [3, 2, 1, 3, 2, 1, 3]
    assert counts.max() == trace.summary.tau_c


@pytest.mark.parametrize("method", ["pure", "random", "shuffled", "reshuffling"])
def test_total_delay_equals_total_concurrency(method):
    """Σ τ_t + Σ_{in flight}(T − r) = Σ_t (|in flight at t| − 1), counted by time, not by step."""
    trace = ag.simulate(method, "exponential", n_workers=5, steps=300, seed=3)
    times, counts = sequences.concurrency(trace)
    before = np.concatenate([[0.0], trace.step_times[:-1]])  # when step t became due
    assert_array_equal(times, np.unique(np.concatenate([before, trace.step_times])))
    at_step = counts[np.searchsorted(times, before)]
    arrived, in_flight = sequences.arrivals(trace), trace.jobs.fate == 0
    ages = (np.arange(300) - arrived.read_step).sum()
    ages += (300 - trace.jobs.read_step[in_flight]).sum()
    assert ages == (at_step - 1).sum()


def test_runs_outside_algorithm_1_are_rejected():
    waiting = ag.simulate("pure:wait=2", "linear", n_workers=3, steps=4)
    with pytest.raises(TraceError, match="one gradient with weight 1"):
        sequences.arrivals(waiting)
    dropping = ag.simulate("ringmaster:max_delay=1", "linear", n_workers=3, steps=9)
    assert sequences.arrivals(dropping).worker.size == 9
    with pytest.raises(TraceError, match="one assignment"):
        sequences.assignments(dropping)


@pytest.mark.parametrize(
    "method",
    ["pure", "random:wait=2", "m-sync:m=2", "ringleader", "ringmaster:max_delay=2,stop_stale=true"],
)
def test_until_equals_shorter_run(method):
    times = "exponential:1+links:latency=0.2+outages:uptime=4,downtime=2"
    trace = ag.simulate(method, times, n_workers=4, steps=30)
    for step in 0, 1, 11, 30:
        ended = ag.simulate(method, times, n_workers=4, steps=step)
        assert trace.until(step).equals(ended)


@pytest.mark.parametrize("method", ["dsgt", "ad-psgd", "defacto"])
def test_truncated_gossip_trace_saves_and_replays(tmp_path, method):
    trace = ag.simulate(method, "exponential:1", n_workers=4, steps=12)
    problem = ag.problems.Tridiagonal(3, n_workers=4, noise=0.1)
    early = ag.Trace.load(trace.until(7).save(tmp_path / "early"))
    norms = [ag.replay(run, problem, 0.1, evaluations=20).gradient_norm for run in (early, trace)]
    assert_array_equal(norms[0], norms[1][:8])


@pytest.mark.parametrize("method", ["dsgt", "ad-psgd"])
def test_until_keeps_jobs_in_flight(method):
    """Also if the worker later fails and restarts the job."""
    times = "uniform:3+outages:uptime=4,downtime=1"
    trace = ag.simulate(method, times, n_workers=4, steps=25)
    for step in range(1, 25):
        ended = ag.simulate(method, times, n_workers=4, steps=step)
        start_times = [
            list(zip(*(column[run.jobs.start_time < ended.header.end_time].tolist()
                       for column in run.jobs[:5]), strict=True))
            for run in (trace.until(step), ended)
        ]  # fmt: skip
        assert start_times[0] == start_times[1]
