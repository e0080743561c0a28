"""Tests for the summary of worker activity."""

from __future__ import annotations

import numpy as np

import asgrad as ag
from asgrad._display.page.activity import OFFLINE, SENDING, select_workers, summarize_activity
from asgrad.trace import Contributions, Header, Jobs, JobStatus, Tables
from asgrad.trace.tables import Absences


def make_trace() -> ag.Trace:
    """Return a trace of one worker: computes 0–1.5 s and 2–3 s, sends to 3.5 s, offline to 4 s."""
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
    offline = Absences(np.zeros(1, np.int32), np.array([3.5]), np.array([nan]))
    header = Header("pure", "fixed", 1, 0, 4.0, "time")
    return ag.Trace.of(Tables(jobs, rows, np.array([1.5]), offline), header)


def test_fractions_match_hand_built_trace():
    activity = summarize_activity(make_trace(), np.array([0]), 4, 10)
    expected = np.zeros((len(JobStatus) + 2, 4))
    expected[JobStatus.APPLIED] = [1, 0.5, 0, 0]
    expected[JobStatus.DROPPED] = [0, 0, 1, 0]
    expected[SENDING] = expected[OFFLINE] = [0, 0, 0, 0.5]
    np.testing.assert_allclose(activity.shares[:, 0], expected, atol=1e-12)
    (window,) = activity.windows
    assert (window.begin, window.end) == (0.0, 4.0)
    assert window.state.tolist() == [JobStatus.APPLIED, JobStatus.DROPPED, OFFLINE]
    assert window.start.tolist() == [0.0, 2.0, 3.5]
    assert window.finish.tolist() == [1.5, 3.0, 4.0]
    assert window.stop.tolist() == [1.5, 3.5, 4.0]
    assert window.delay.tolist() == [0, -1, -1]
    assert activity.idle.tolist() == [1 - 2.5 / 4]
    assert activity.n_jobs.tolist() == [2]


def test_windows_contain_all_overlapping_jobs():
    trace = ag.simulate("pure", "exponential", n_workers=5, jobs=2000, seed=1)
    activity = summarize_activity(trace, np.arange(5), 64, 50)
    jobs, end = trace.jobs, trace.header.end_time
    stop = np.where(np.isnan(jobs.arrival_time), end, jobs.arrival_time)
    first, longest, last = activity.windows
    for window in activity.windows:
        meets = (jobs.start_time <= window.end) & (stop > window.begin)
        assert np.sort(window.start).tolist() == np.sort(jobs.start_time[meets]).tolist()
        assert 50 <= window.row.size <= 50 + 2 * 5
    assert (first.begin, last.end) == (0.0, end)
    assert longest.delay.max() == trace.summary.tau_max
    # Workers are never idle, so every bin is full.
    np.testing.assert_allclose(activity.shares.sum(axis=0), 1.0)


def test_in_flight_jobs_count_toward_delays():
    """Jobs take 1, 2 and 3 s. After 1.5 s, the only step leaves two workers with delay 1."""
    trace = ag.simulate("pure", "linear", n_workers=3, until_time=1.5)
    activity = summarize_activity(trace, np.arange(3), 4, 10)
    assert activity.mean_delay.tolist() == activity.longest_delay.tolist() == [0, 1, 1]


def test_selects_40_workers_from_fastest_to_slowest():
    trace = ag.simulate("pure", "linear", n_workers=99, until_time=200)
    workers = select_workers(trace)
    assert workers.size == 40
    assert (workers[0], workers[-1]) == (0, 98)
    assert (np.diff(workers) > 0).all()
    assert summarize_activity(trace, workers, 256, 10).shares.shape[1] == 40
