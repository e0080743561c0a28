"""Sequences derived from a trace: arrivals, assignments and concurrency over time."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from asgrad.errors import TraceError, check_type
from asgrad.trace.tables import JobStatus
from asgrad.trace.trace import Trace


class JobSequence(NamedTuple):
    """A sequence of (worker, model version) pairs, as in Algorithm 1 of the AsGrad paper."""

    worker: np.ndarray
    """int64: the worker, i_t for arrivals and k_t for assignments."""
    read_step: np.ndarray
    """int64: the model version of the gradient, π_t for arrivals and α_t for assignments."""


def arrivals(trace: Trace) -> JobSequence:
    """Return (i_t, π_t) for t = 0, 1, …: step t uses the gradient of worker i_t at x_{π_t}.

    Parameters
    ----------
    trace : Trace
        The trace of a run.

    Returns
    -------
    JobSequence
        Arrays `worker` and `read_step` of shape (n_steps,).

    Raises
    ------
    TraceError
        If a step is not one gradient with weight 1, as in AsGrad's Algorithm 1.
    """
    check_type("arrivals", "trace", trace, Trace, "ag.Trace.load(path)")
    rows, n_steps = trace.contributions, trace.n_steps
    single = rows.job.size == n_steps and np.array_equal(rows.first_step, np.arange(n_steps))
    if not (single and (rows.weight == 1).all() and (rows.end_step == rows.first_step + 1).all()):
        raise TraceError(
            "trace: every step must be one gradient with weight 1, as in AsGrad's Algorithm "
            f"1, which does not hold for {trace.header.method}."
        )
    return JobSequence(trace.jobs.worker[rows.job].astype(np.int64), trace.jobs.read_step[rows.job])


def assignments(trace: Trace) -> JobSequence:
    """Return (k_t, α_t) for t = 1, 2, …: the job that is assigned at x_t, after step t − 1.

    A job always reads the current model, so α_t = t and the delay τ̃_t = t − α_t is 0.

    Parameters
    ----------
    trace : Trace
        The trace of a run.

    Returns
    -------
    JobSequence
        Arrays `worker` and `read_step`, with one element per job after the initial ones.

    Raises
    ------
    TraceError
        Unless every arrival causes one step and one assignment.
    """
    arrivals(trace)
    jobs = trace.jobs
    first = int(np.searchsorted(jobs.read_step, 1))
    expected = np.arange(1, jobs.worker.size - first + 1)
    if not (np.array_equal(jobs.read_step[first:], expected) and _all_are_used(trace)):
        raise TraceError(
            "trace: every arrival must cause one step and one assignment, as in AsGrad's "
            f"Algorithm 1, which does not hold for {trace.header.method}."
        )
    return JobSequence(jobs.worker[first:].astype(np.int64), jobs.read_step[first:])


def _all_are_used(trace: Trace) -> bool:
    """Return True if every job was applied or is still in flight."""
    return bool(np.isin(trace.jobs.fate, (JobStatus.APPLIED, JobStatus.IN_FLIGHT)).all())


def concurrency(trace: Trace) -> tuple[np.ndarray, np.ndarray]:
    """Return the number of jobs in flight as a step function of time.

    Parameters
    ----------
    trace : Trace
        The trace of a run.

    Returns
    -------
    times : numpy.ndarray
        float64, increasing: the times of all assignments and arrivals, in seconds.
    counts : numpy.ndarray
        int64: the jobs assigned but not yet arrived, after all events at that time.
    """
    check_type("concurrency", "trace", trace, Trace, "ag.Trace.load(path)")
    assigned = np.sort(trace.jobs.assign_time, kind="stable")  # usually sorted already
    arrived = trace.jobs.arrival_time
    arrived = np.sort(arrived[~np.isnan(arrived)], kind="stable")
    times = np.sort(np.concatenate([assigned, arrived]), kind="stable")
    times = times[np.append(times[1:] != times[:-1], True)] if times.size else times
    counts = np.searchsorted(assigned, times, "right") - np.searchsorted(arrived, times, "right")
    return times, counts
