"""What a page keeps of a trace, whatever its size."""

from __future__ import annotations

import numpy as np

import asgrad as ag
from asgrad.report.page.activity import OFFLINE, SENDING, summarize_activity, select_workers
from asgrad.trace import Contributions, Header, Jobs, JobStatus, Tables
from asgrad.trace.tables import Absences


def by_hand() -> ag.Trace:
    """One worker, four seconds: computes 0 to 1.5 and 2 to 3, sends until 3.5, is away until 4."""
    nan = np.nan
    jobs = Jobs(
        worker=np.zeros(2, np.int32),
        read_step=np.array([0, 1]),
        draw=np.array([0, 1]),
        assign_time=np.array([0.0, 1.5]),
        start_time=np.array([0.0, 2.0]),
        arrival_time=np.array([1.5, 3.5]),
        fate=np.array([JobStatus.APPLIED, JobStatus.DROPPED], np.int8),
        finish_time=np.array([nan, 3.0]),
    )
    rows = Contributions(*(np.array([value]) for value in (0, -1, 0, 1, 1.0)))
    away = Absences(np.zeros(1, np.int32), np.array([3.5]), np.array([nan]))
    header = Header("pure", "fixed", 1, 0, 4.0, "time")
    return ag.Trace.of(Tables(jobs, rows, np.array([1.5]), away), header)


def test_shares_of_a_trace_that_was_worked_out_by_hand():
    """Of four spans of a second each."""
    found = summarize_activity(by_hand(), np.array([0]), 4, 10)
    wanted = np.zeros((len(JobStatus) + 2, 4))
    wanted[JobStatus.APPLIED] = [1, 0.5, 0, 0]
    wanted[JobStatus.DROPPED] = [0, 0, 1, 0]
    wanted[SENDING] = wanted[OFFLINE] = [0, 0, 0, 0.5]
    np.testing.assert_allclose(found.shares[:, 0], wanted, atol=1e-12)
    (window,) = found.windows
    assert (window.begin, window.end) == (0.0, 4.0)
    assert window.state.tolist() == [JobStatus.APPLIED, JobStatus.DROPPED, OFFLINE]
    assert window.start.tolist() == [0.0, 2.0, 3.5]
    assert window.finish.tolist() == [1.5, 3.0, 4.0]
    assert window.stop.tolist() == [1.5, 3.5, 4.0]
    assert window.delay.tolist() == [0, -1, -1]
    assert found.idle.tolist() == [1 - 2.5 / 4]
    assert found.n_jobs.tolist() == [2]


def test_windows_of_a_long_run_hold_every_job_that_meets_them():
    """At the start, around the longest delay, and at the end; compared with all jobs one by one."""
    trace = ag.simulate("pure", "exponential", n_workers=5, jobs=2000, seed=1)
    found = summarize_activity(trace, np.arange(5), 64, 50)
    jobs, end = trace.jobs, trace.header.end_time
    stop = np.where(np.isnan(jobs.arrival_time), end, jobs.arrival_time)
    first, longest, last = found.windows
    for window in found.windows:
        meets = (jobs.start_time <= window.end) & (stop > window.begin)
        assert np.sort(window.start).tolist() == np.sort(jobs.start_time[meets]).tolist()
        assert 50 <= window.row.size <= 50 + 2 * 5
    assert (first.begin, last.end) == (0.0, end)
    assert longest.delay.max() == trace.summary.tau_max
    # Jobs follow one another without a pause, so that all spans are full.
    np.testing.assert_allclose(found.shares.sum(axis=0), 1.0)


def test_a_gradient_under_way_has_its_age_in_both_delays():
    """Jobs of 1, 2 and 3 s, for 1.5 s: the only step leaves two workers one step behind."""
    trace = ag.simulate("pure", "linear", n_workers=3, until_time=1.5)
    found = summarize_activity(trace, np.arange(3), 4, 10)
    assert found.mean_delay.tolist() == found.longest_delay.tolist() == [0, 1, 1]


def test_of_many_workers_some_are_shown_from_the_fastest_to_the_slowest():
    """Of 99 whose jobs take 1, 2, … seconds forty, with the first and the last."""
    trace = ag.simulate("pure", "linear", n_workers=99, until_time=200)
    workers = select_workers(trace)
    assert workers.size == 40
    assert (workers[0], workers[-1]) == (0, 98)
    assert (np.diff(workers) > 0).all()
    assert summarize_activity(trace, workers, 256, 10).shares.shape[1] == 40
