"""The sequences behind a trace: who arrived, who was asked next, how many were in flight."""

from __future__ import annotations

import numpy as np
import pytest
from numpy.testing import assert_array_equal

import asgrad as ag
from asgrad.errors import TraceError
from asgrad.trace import sequences as order


def test_sequences_of_a_run_by_hand():
    """Two workers that take 1 and 2 seconds; at one moment the older job comes first.

    moment   arrives      asked
    0                     0, 1 at x_0
    1        0 (x_0)      0 at x_1
    2        1 (x_0)      1 at x_2
    2        0 (x_1)      0 at x_3
    3        0 (x_3)      0 at x_4
    """
    trace = ag.simulate("pure", "linear", n_workers=2, steps=4)
    arrived, asked = order.arrivals(trace), order.assignments(trace)
    assert arrived.worker.tolist() == [0, 1, 0, 0]
    assert arrived.read_step.tolist() == [0, 0, 1, 3]
    assert asked.worker.tolist() == [0, 1, 0, 0]
    assert asked.read_step.tolist() == [1, 2, 3, 4]
    moments, counts = order.concurrency(trace)
    assert moments.tolist() == [0, 1, 2, 3]
    assert counts.tolist() == [2, 2, 2, 2]


def test_concurrency_falls_where_workers_wait():
    """Three workers of 1, 2, 3 seconds, all waited for."""
    trace = ag.simulate("sync", "linear", n_workers=3, steps=2)
    moments, counts = order.concurrency(trace)
    assert moments.tolist() == [0, 1, 2, 3, 4, 5, 6]
    assert counts.tolist() == [3, 2, 1, 3, 2, 1, 3]
    assert counts.max() == trace.summary.tau_c


@pytest.mark.parametrize("method", ["pure", "random", "shuffled", "reshuffling"])
def test_delays_are_paid_for_by_jobs_in_flight(method):
    """Σ τ_t + Σ_{in flight}(T − r) = Σ_t (|in flight at t| − 1), counted by time, not by step."""
    trace = ag.simulate(method, "exponential", n_workers=5, steps=300, seed=3)
    moments, counts = order.concurrency(trace)
    before = np.concatenate([[0.0], trace.step_times[:-1]])  # when step t became due
    assert_array_equal(moments, np.unique(np.concatenate([before, trace.step_times])))
    at_step = counts[np.searchsorted(moments, before)]
    arrived, in_flight = order.arrivals(trace), trace.jobs.fate == 0
    ages = (np.arange(300) - arrived.read_step).sum()
    ages += (300 - trace.jobs.read_step[in_flight]).sum()
    assert ages == (at_step - 1).sum()


def test_other_runs_are_refused():
    waiting = ag.simulate("pure:wait=2", "linear", n_workers=3, steps=4)
    with pytest.raises(TraceError, match="one gradient with weight 1"):
        order.arrivals(waiting)
    dropping = ag.simulate("ringmaster:max_delay=1", "linear", n_workers=3, steps=9)
    assert order.arrivals(dropping).worker.size == 9
    with pytest.raises(TraceError, match="one assignment"):
        order.assignments(dropping)


@pytest.mark.parametrize(
    "method",
    ["pure", "random:wait=2", "m-sync:m=2", "ringleader", "ringmaster:max_delay=2,stop_stale=true"],
)
def test_a_run_up_to_a_step_is_that_which_ended_there(method):
    """Of what came later it has nothing: no job, no arrival, nobody who went or came back."""
    times = "exponential:1+links:latency=0.2+outages:uptime=4,downtime=2"
    trace = ag.simulate(method, times, n_workers=4, steps=30)
    for step in 0, 1, 11, 30:
        ended = ag.simulate(method, times, n_workers=4, steps=step)
        assert trace.until(step).equals(ended)


@pytest.mark.parametrize("method", ["dsgt", "ad-psgd", "defacto"])
def test_a_run_without_a_server_up_to_a_step_is_whole(tmp_path, method):
    """It can be kept, and gives the model of that step."""
    trace = ag.simulate(method, "exponential:1", n_workers=4, steps=12)
    problem = ag.problems.Tridiagonal(3, n_workers=4, noise=0.1)
    early = ag.Trace.load(trace.until(7).save(tmp_path / "early"))
    norms = [ag.replay(run, problem, 0.1, evaluations=20).gradient_norm for run in (early, trace)]
    assert_array_equal(norms[0], norms[1][:8])


@pytest.mark.parametrize("method", ["dsgt", "ad-psgd"])
def test_what_is_under_way_at_the_end_is_there_whatever_becomes_of_it(method):
    """Also where its worker would have gone, and begun it anew, had the run gone on."""
    times = "uniform:3+outages:uptime=4,downtime=1"
    trace = ag.simulate(method, times, n_workers=4, steps=25)
    for step in range(1, 25):
        ended = ag.simulate(method, times, n_workers=4, steps=step)
        begun = [
            list(zip(*(column[run.jobs.start_time < ended.header.end_time].tolist()
                       for column in run.jobs[:5]), strict=True))
            for run in (trace.until(step), ended)
        ]  # fmt: skip
        assert begun[0] == begun[1]
