"""What the workers of a trace did, in a size that does not grow with the run.

Two levels of detail: for every worker the shares of short spans of the whole run, and single jobs
in a few windows. A page zooms through both.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np

from asgrad.trace import JobStatus, Trace

SENDING, OFFLINE = len(JobStatus), len(JobStatus) + 1
"""What a worker may be at beside computing jobs of every fate, which are counted first."""
_N_STATES = len(JobStatus) + 2
_MOST_WORKERS = 40  # rows that can still be told apart
_CHUNK = 1 << 20  # jobs at once, so that memory does not grow with the run


@dataclass(frozen=True, eq=False)
class JobWindow:
    """A part of the run of which every job of the workers shown is there.

    Columns of shape (n_jobs,) in the order of the starts; absences stand among the jobs.
    """

    name: str
    begin: float
    end: float
    row: np.ndarray
    """Which of the workers shown."""
    state: np.ndarray
    """The job's fate, or `OFFLINE`."""
    start: np.ndarray
    finish: np.ndarray
    """When the computation ended; `stop` if it was not sent."""
    stop: np.ndarray
    delay: np.ndarray
    """In steps; −1 where no step used the job."""
    steps: np.ndarray
    """Moments of the server's steps."""


@dataclass(frozen=True, eq=False)
class Activity:
    """What the workers shown did; arrays have a row for each of them."""

    workers: list[str]
    """What they are called."""
    n_workers: int
    """Also those that are not shown."""
    end_time: float
    shares: np.ndarray
    """float64 of shape (n_states, n_rows, n_bins): of every span the share spent at each."""
    windows: list[JobWindow]
    n_jobs: np.ndarray
    """Jobs begun."""
    idle: np.ndarray
    """Share of the run in which a worker computed nothing."""
    mean_delay: np.ndarray
    longest_delay: np.ndarray
    """Of the applied jobs, and of those in flight so far; NaN without one."""
    is_decentralized: bool
    """Whether workers wait for their neighbours, while they send or after it."""


def select_workers(trace: Trace) -> np.ndarray:
    """Return the workers that a page shows: all, or forty from the fastest to the slowest."""
    if trace.n_workers <= _MOST_WORKERS:
        return np.arange(trace.n_workers)
    took, counts = np.zeros(trace.n_workers), np.zeros(trace.n_workers)
    for rows in _chunks(trace.n_jobs):
        worker = trace.jobs.worker[rows]
        seconds = _stops(trace, rows)[0] - trace.jobs.start_time[rows]
        ended = ~np.isnan(seconds) & ~np.isnan(trace.jobs.arrival_time[rows])
        took += np.bincount(worker[ended], seconds[ended], trace.n_workers)
        counts += np.bincount(worker[ended], minlength=trace.n_workers)
    mean = np.divide(took, counts, out=np.full(trace.n_workers, np.inf), where=counts > 0)
    order = np.argsort(mean, kind="stable")
    places = np.linspace(0, trace.n_workers - 1, _MOST_WORKERS).round().astype(np.int64)
    return order[places]


def summarize_activity(trace: Trace, workers: np.ndarray, n_bins: int, n_jobs: int) -> Activity:
    """Return what these workers did: shares of `n_bins` spans, and windows of `n_jobs` jobs."""
    end_time = trace.header.end_time or 1.0
    place = np.full(trace.n_workers, -1, np.int64)
    place[workers] = np.arange(workers.size)
    seconds = _Spans(workers.size, n_bins, end_time)
    begun = np.zeros(trace.n_workers, np.int64)
    for rows in _chunks(trace.n_jobs):
        start = trace.jobs.start_time[rows]
        at = np.flatnonzero((place[trace.jobs.worker[rows]] >= 0) & ~np.isnan(start))
        row, fate = place[trace.jobs.worker[rows][at]], trace.jobs.fate[rows][at]
        finish, stop = (moments[at] for moments in _stops(trace, rows))
        seconds.add(fate.astype(np.int64), row, start[at], finish)
        sent = np.flatnonzero(stop > finish)
        seconds.add(np.full(sent.size, SENDING), row[sent], finish[sent], stop[sent])
        begun += np.bincount(trace.jobs.worker[rows][at], minlength=trace.n_workers)
    gone = _absences(trace, place)
    seconds.add(np.full(gone[0].size, OFFLINE), *gone)
    summary = trace.summary
    longest = np.full(trace.n_workers, -1, np.int64)
    applied, flying = (trace.jobs.fate == fate for fate in (JobStatus.APPLIED, JobStatus.IN_FLIGHT))
    np.maximum.at(longest, trace.jobs.worker[applied], trace.delays)
    ages = trace.n_steps - trace.jobs.read_step[flying]
    np.maximum.at(longest, trace.jobs.worker[flying], ages)
    return Activity(
        workers=[trace.header.called(worker) for worker in workers.tolist()],
        n_workers=trace.n_workers,
        end_time=end_time,
        shares=seconds.shares(),
        windows=_windows(trace, place, n_jobs),
        n_jobs=begun[workers],
        idle=summary.idle_times[workers] / end_time,
        mean_delay=summary.worker_delays[workers],
        longest_delay=np.where(longest < 0, np.nan, longest)[workers],
        is_decentralized=bool(trace.mixings.worker.size),
    )


class _Spans:
    """Seconds by state, row and span of a run, added up from intervals."""

    def __init__(self, n_rows: int, n_bins: int, end_time: float):
        self._shape = (_N_STATES, n_rows, n_bins)
        self._width, self._end = end_time / n_bins, end_time
        self._partial = np.zeros(_N_STATES * n_rows * n_bins)
        self._open = np.zeros(self._partial.size, np.int64)

    def add(self, state: np.ndarray, row: np.ndarray, begin: np.ndarray, end: np.ndarray) -> None:
        """Add intervals: a whole line from each begin on, less one from each end on."""
        _, n_rows, n_bins = self._shape
        for moments, sign in ((begin, 1), (end, -1)):
            moments = np.minimum(moments, self._end)
            span = np.minimum((moments / self._width).astype(np.int64), n_bins - 1)
            where = (state * n_rows + row) * n_bins + span
            left = (span + 1) * self._width - moments
            self._partial += sign * np.bincount(where, left, self._partial.size)
            self._open += sign * np.bincount(where, minlength=self._partial.size)

    def shares(self) -> np.ndarray:
        """Return the share of every span."""
        opened = self._open.reshape(self._shape)
        before = np.cumsum(opened, axis=2) - opened
        shares: np.ndarray = self._partial.reshape(self._shape) / self._width + before
        return np.clip(shares, 0.0, 1.0)


def _chunks(size: int) -> Iterator[slice]:
    """Yield the rows of a long table piece by piece."""
    for first in range(0, size, _CHUNK):
        yield slice(first, min(first + _CHUNK, size))


def _stops(trace: Trace, rows: slice | np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return when the computation of some jobs ended, and their sending; the run's end if never."""
    arrival, finish = trace.jobs.arrival_time[rows], trace.jobs.finish_time[rows]
    stop = np.where(np.isnan(arrival), trace.header.end_time, arrival)
    return np.where(np.isnan(finish), stop, np.minimum(finish, stop)), stop


def _absences(trace: Trace, place: np.ndarray) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Return row, begin and end of the absences of the workers shown."""
    gone = trace.absences
    at = np.flatnonzero(place[gone.worker] >= 0)
    back = np.where(np.isnan(gone.end_time), trace.header.end_time, gone.end_time)[at]
    return place[gone.worker[at]], gone.begin_time[at], back


def _windows(trace: Trace, place: np.ndarray, n_jobs: int) -> list[JobWindow]:
    """Return the whole run, if it has few jobs; else its start, its longest delay and its end."""
    jobs, end = trace.jobs, trace.header.end_time or 1.0
    shown = np.concatenate(
        [
            np.flatnonzero((place[jobs.worker[rows]] >= 0) & ~np.isnan(jobs.start_time[rows]))
            + rows.start
            for rows in _chunks(trace.n_jobs)
        ]
        or [np.zeros(0, np.int64)]
    )
    if shown.size <= 3 * n_jobs:
        return [_window("the whole run", trace, place, shown, 0.0, end)]
    starts = jobs.start_time[shown]
    first, last = np.partition(starts, (n_jobs, starts.size - n_jobs))[[n_jobs, -n_jobs]]
    found = [("the first jobs", 0.0, float(first)), ("the last jobs", float(last), end)]
    used = shown[jobs.fate[shown] == JobStatus.APPLIED]
    if used.size:
        delays = trace.first_steps[used] - jobs.read_step[used]
        moment = jobs.arrival_time[used[np.argmax(delays)]]
        rank = int((starts < moment).sum())
        low = min(max(rank - n_jobs // 2, 0), starts.size - n_jobs)
        around = np.partition(starts, (low, low + n_jobs - 1))[[low, low + n_jobs - 1]]
        found.insert(1, ("the longest delay", float(around[0]), float(around[1])))
    return [_window(name, trace, place, shown, begin, stop) for name, begin, stop in found]


def _window(
    name: str, trace: Trace, place: np.ndarray, shown: np.ndarray, begin: float, end: float
) -> JobWindow:
    """Return what the workers shown did between two moments."""
    starts = trace.jobs.start_time[shown]
    rows = shown[starts <= end]
    _, stop = _stops(trace, rows)
    rows = rows[stop > begin]
    finish, stop = _stops(trace, rows)
    away = _absences(trace, place)
    met = (away[1] < end) & (away[2] > begin)
    gone_row, gone_begin, gone_end = (column[met] for column in away)
    first = trace.first_steps[rows]
    times = trace.step_times
    low, high = np.searchsorted(times, begin), np.searchsorted(times, end, side="right")
    return JobWindow(
        name=name,
        begin=begin,
        end=end,
        row=np.append(place[trace.jobs.worker[rows]], gone_row),
        state=np.append(trace.jobs.fate[rows], np.full(gone_row.size, OFFLINE)),
        start=np.append(trace.jobs.start_time[rows], gone_begin),
        finish=np.append(finish, gone_end),
        stop=np.append(stop, gone_end),
        delay=np.append(
            np.where(first < 0, -1, first - trace.jobs.read_step[rows]),
            np.full(gone_row.size, -1),
        ),
        steps=times[low:high],
    )
