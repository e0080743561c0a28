# mypy: allow-untyped-defs
"""Summary statistics of a trace: job counts, delays, concurrency and idle time."""

from __future__ import annotations

from dataclasses import dataclass, fields

import numpy as np
from numba import types

from asgrad.errors import TraceError
from asgrad.kernels import compiled
from asgrad.trace.tables import COLUMNS, Jobs, JobStatus, Tables, stored_columns


@dataclass(frozen=True, repr=False)
class Summary:
    """Summary statistics of a run. `simulate(..., record=False)` returns only these.

    Attributes
    ----------
    n_steps, n_jobs : int
        Number of server steps and of assigned jobs.
    n_applied, n_dropped, n_cancelled, n_lost, n_in_flight : int
        Number of jobs with each `JobStatus`.
    n_computed : int
        Number of delivered jobs: applied, dropped, or still buffered when the run ended.
    end_time : float
        The time at which the run ended, in seconds.
    tau_max : int
        The maximum delay. A job in flight at the end counts with its age T − r, where T is the
        number of steps and r the model version that it read.
    tau_avg : float
        The sum of those delays divided by the number of assigned jobs (AsGrad, Definitions 2 and
        3).
    tau_c : int
        The maximum concurrency: jobs assigned but not yet arrived, counted after all events with
        the same timestamp. AsGrad counts after every step, which differs only for jobs of zero
        duration.
    worker_delays : numpy.ndarray
        float64 of shape (n_workers,): each worker's mean delay, or NaN if it has no applied job and
        none in flight.
    work_shares : numpy.ndarray
        float64 of shape (n_workers,): each worker's fraction of the applied jobs.
    idle_times : numpy.ndarray
        float64 of shape (n_workers,): each worker's idle time in seconds.
    """

    n_steps: int
    n_jobs: int
    n_applied: int
    n_dropped: int
    n_cancelled: int
    n_lost: int
    n_in_flight: int
    n_computed: int
    end_time: float
    tau_max: int
    tau_avg: float
    tau_c: int
    worker_delays: np.ndarray
    work_shares: np.ndarray
    idle_times: np.ndarray

    def __repr__(self) -> str:
        """Show the scalar statistics, without the per-worker arrays."""
        scalars = ", ".join(
            f"{field.name}={value}"
            for field in fields(self)
            if not isinstance(value := getattr(self, field.name), np.ndarray)
        )
        return f"Summary({scalars})"

    @property
    def wasted_share(self) -> float:
        """The fraction of jobs, excluding those in flight, that were dropped, cancelled or lost."""
        wasted = self.n_dropped + self.n_cancelled + self.n_lost
        finished = self.n_applied + wasted
        return wasted / finished if finished else 0.0


def summarize(tables: Tables, first_steps: np.ndarray, n_workers: int, end_time: float) -> Summary:
    """Compute the summary of a trace, using 12 bytes per job and without sorting its columns.

    Parameters
    ----------
    tables : Tables
        The tables of the trace.
    first_steps : numpy.ndarray
        int64 of shape (n_jobs,): the first step that used each job, or −1.
    n_workers : int
        Number of workers.
    end_time : float
        The time at which the run ended, in seconds.

    Raises
    ------
    TraceError
        If a job has an invalid worker or status.
    """
    dtypes = COLUMNS["jobs"]
    jobs = Jobs(
        *(np.require(getattr(tables.jobs, name), dtypes[name], ("C", "W")) for name in dtypes)
    )
    n, end = n_workers, float(end_time)
    delays, busy = np.zeros(n), np.zeros(n)
    terms, applied = np.zeros(n, np.int64), np.zeros(n, np.int64)
    status_counts, totals = np.zeros(len(JobStatus), np.int64), np.zeros(3, np.int64)
    sums = delays, terms, applied, busy, status_counts, totals
    stop_time = jobs.arrival_time
    if "finish_time" in stored_columns(tables.jobs):
        finish_time = tables.jobs.finish_time
        stop_time = np.where(np.isnan(finish_time), stop_time, finish_time)
    columns = jobs.worker, jobs.read_step, jobs.start_time, jobs.arrival_time, stop_time, jobs.fate
    bad = _accumulate(columns, first_steps, tables.n_steps, end, sums)
    if bad >= 0:
        raise TraceError(
            "trace: jobs: worker must lie in [0, n_workers) and fate must be a valid status; "
            f"violated in row {bad}."
        )
    n_computed, longest, sum_of_delays = totals.tolist()
    return Summary(
        n_steps=tables.n_steps,
        n_jobs=tables.n_jobs,
        n_applied=int(status_counts[JobStatus.APPLIED]),
        n_dropped=int(status_counts[JobStatus.DROPPED]),
        n_cancelled=int(status_counts[JobStatus.CANCELLED]),
        n_lost=int(status_counts[JobStatus.LOST]),
        n_in_flight=int(status_counts[JobStatus.IN_FLIGHT]),
        n_computed=n_computed,
        end_time=end_time,
        tau_max=longest,
        tau_avg=float(sum_of_delays / max(tables.n_jobs, 1)),
        tau_c=_max_concurrency(jobs.assign_time, jobs.arrival_time),
        worker_delays=delays / np.where(terms, terms, np.nan),
        work_shares=applied / max(int(applied.sum()), 1),
        idle_times=end - busy,
    )


_I, _F = types.int64[::1], types.float64[::1]
_APPLIED, _IN_FLIGHT = int(JobStatus.APPLIED), int(JobStatus.IN_FLIGHT)
_CANCELLED, _LOST = int(JobStatus.CANCELLED), int(JobStatus.LOST)


@compiled(
    types.int64(
        types.Tuple([types.int32[::1], _I, _F, _F, _F, types.int8[::1]]), _I, types.int64,
        types.float64, types.Tuple([_F, _I, _I, _F, _I, _I]),
    )
)  # fmt: skip
def _accumulate(jobs, first_step, n_steps, end, sums):
    """Sum the delays, busy times and status counts of all jobs, for `summarize`.

    Returns the row of the first job with an invalid worker or status, or −1. `totals` receives the
    number of delivered jobs, the maximum delay and the sum of delays.
    """
    worker, read_step, start_time, arrival_time, stop_time, fate = jobs
    delays, terms, applied, busy, status_counts, totals = sums
    for job in range(worker.size):
        index, status = worker[job], fate[job]
        if not (0 <= index < delays.size and 0 <= status < status_counts.size):
            return job
        status_counts[status] += 1
        arrived = not np.isnan(arrival_time[job])
        if arrived and status != _CANCELLED and status != _LOST:
            totals[0] += 1
        if not np.isnan(start_time[job]):
            stopped = not np.isnan(stop_time[job])
            busy[index] += max(0.0, (stop_time[job] if stopped else end) - start_time[job])
        if status in (_APPLIED, _IN_FLIGHT):
            age = (first_step[job] if status == _APPLIED else n_steps) - read_step[job]
            delays[index] += age
            terms[index] += 1
            applied[index] += status == _APPLIED
            totals[1] = max(totals[1], age)
            totals[2] += age
    return -1


def _max_concurrency(assign_time: np.ndarray, arrival_time: np.ndarray) -> int:
    """Return the maximum number of jobs in flight, counting simultaneous events together."""
    if (assign_time[1:] < assign_time[:-1]).any():  # a manually built trace may be unsorted
        assign_time = np.sort(assign_time)
    return int(_peak_in_flight(assign_time, arrival_time, np.zeros(assign_time.size + 1, np.int32)))


@compiled(types.int64(_F, _F, types.int32[::1]))
def _peak_in_flight(assign_time, arrival_time, n_arrived):
    """Return the maximum concurrency for sorted `assign_time`; `n_arrived` is n_jobs + 1 zeros.

    Each arrival is located among the assignments by an exponential search from the job's own row,
    which avoids sorting the arrivals. The distance is the number of jobs assigned while it was in
    flight.
    """
    n = assign_time.size
    for job in range(n):
        arrival = arrival_time[job]
        if np.isnan(arrival):
            continue
        low, high, stride = 0, job, 1
        while high < n and assign_time[high] < arrival:
            low = high + 1
            high += stride
            stride *= 2
        high = min(high, n)
        while low < high:  # find the first row assigned at or after the arrival
            middle = (low + high) // 2
            if assign_time[middle] < arrival:
                low = middle + 1
            else:
                high = middle
        n_arrived[low] += 1
    peak, finished = 0, 0
    for job in range(n):
        finished += n_arrived[job]
        if job + 1 == n or assign_time[job + 1] > assign_time[job]:
            peak = max(peak, job + 1 - finished)
    return peak
