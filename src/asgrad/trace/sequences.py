"""Who arrived, who was asked next, and how many were in flight: the sequences behind a summary."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from asgrad.errors import TraceError, check_type
from asgrad.trace.tables import JobStatus
from asgrad.trace.trace import Trace


class JobSequence(NamedTuple):
    """A sequence of workers and models, as AsGrad's Algorithm 1 has two of them."""

    worker: np.ndarray
    """int64: i_t, or k_t."""
    read_step: np.ndarray
    """int64: π_t, or α_t: the gradient is taken at the model x of this number."""


def arrivals(trace: Trace) -> JobSequence:
    """Return (i_t, π_t) for t = 0, 1, …: step t uses the gradient of worker i_t at x_{π_t}.

    Raises
    ------
    TraceError
        If a step is not one gradient with weight 1, as in AsGrad's Algorithm 1.
    """
    check_type("arrived", "trace", trace, Trace, "ag.Trace.load(path)")
    rows, n_steps = trace.contributions, trace.n_steps
    single = rows.job.size == n_steps and np.array_equal(rows.first_step, np.arange(n_steps))
    if not (single and (rows.weight == 1).all() and (rows.end_step == rows.first_step + 1).all()):
        raise TraceError(
            "trace: every step must be one gradient with weight 1, as in AsGrad's Algorithm 1; "
            f"{trace.header.method} takes other steps."
        )
    return JobSequence(trace.jobs.worker[rows.job].astype(np.int64), trace.jobs.read_step[rows.job])


def assignments(trace: Trace) -> JobSequence:
    """Return (k_t, α_t) for t = 1, 2, …: the job that is assigned at x_t, after step t − 1.

    A job is always assigned at the current model, so that α_t = t and its delay τ̃_t = t − α_t is 0.

    Raises
    ------
    TraceError
        If not every arrival is a step that is answered by one assignment.
    """
    arrivals(trace)
    jobs = trace.jobs
    first = int(np.searchsorted(jobs.read_step, 1))
    follows = np.arange(1, jobs.worker.size - first + 1)
    if not (np.array_equal(jobs.read_step[first:], follows) and _all_are_used(trace)):
        raise TraceError(
            "trace: every arrival must be a step, and be answered by one assignment, as in "
            f"AsGrad's Algorithm 1; with {trace.header.method} it is not so."
        )
    return JobSequence(jobs.worker[first:].astype(np.int64), jobs.read_step[first:])


def _all_are_used(trace: Trace) -> bool:
    """Say whether every job was applied, or is in flight."""
    return bool(np.isin(trace.jobs.fate, (JobStatus.APPLIED, JobStatus.IN_FLIGHT)).all())


def concurrency(trace: Trace) -> tuple[np.ndarray, np.ndarray]:
    """Return how many jobs were in flight, over time.

    Returns
    -------
    moments : numpy.ndarray
        float64, rising: when jobs were assigned or arrived, in seconds.
    counts : numpy.ndarray
        int64: jobs assigned and not yet arrived, after all that happens at that moment, and until
        the next.
    """
    check_type("concurrency", "trace", trace, Trace, "ag.Trace.load(path)")
    given = np.sort(trace.jobs.assign_time, kind="stable")  # sorted already, mostly
    gone = trace.jobs.arrival_time
    gone = np.sort(gone[~np.isnan(gone)], kind="stable")
    moments = np.sort(np.concatenate([given, gone]), kind="stable")
    moments = moments[np.append(moments[1:] != moments[:-1], True)] if moments.size else moments
    counts = np.searchsorted(given, moments, "right") - np.searchsorted(gone, moments, "right")
    return moments, counts
