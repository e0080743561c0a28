"""Whether the tables of a trace agree with each other."""

from __future__ import annotations

import numpy as np
from numba import types

from asgrad.errors import TraceError
from asgrad.kernels import compiled
from asgrad.trace.tables import Contributions, JobStatus, Tables


def check(tables: Tables, n_workers: int, what: str) -> None:
    """Refuse tables that contradict each other.

    Raises
    ------
    TraceError
        Its text begins with `what` and names the rule and the row.
    """
    jobs, rows, step_times, absences, mixings = tables
    n_jobs, n_steps = tables.n_jobs, tables.n_steps
    known = (rows.job >= 0) & (rows.job < n_jobs)
    _require(what, "contributions: job must lie in [0, n_jobs)", known)
    contributes = np.bincount(rows.job, minlength=n_jobs) > 0
    arrived = np.isin(jobs.fate, (JobStatus.APPLIED, JobStatus.DROPPED))
    order = np.diff(rows.first_step)
    rules = {
        "jobs: worker must lie in [0, n_workers)": (jobs.worker >= 0) & (jobs.worker < n_workers),
        "jobs: fate must be a known one": np.isin(jobs.fate, list(JobStatus)),
        "jobs: read_step must lie in [0, n_steps]": (jobs.read_step >= 0)
        & (jobs.read_step <= n_steps),
        "jobs: draw must be >= 0": jobs.draw >= 0,
        "jobs: work must be >= 1": jobs.work >= 1,
        "jobs: fresh must be 0 or 1": (jobs.fresh == 0) | (jobs.fresh == 1),
        "jobs: finish_time must be NaN or lie between start_time and arrival_time": np.isnan(
            jobs.finish_time
        )
        | (jobs.finish_time >= jobs.start_time) & ~(jobs.finish_time > jobs.arrival_time),
        "jobs: retries must be >= 0": jobs.retries >= 0,
        "jobs: view_distance must be NaN or >= 0": ~(jobs.view_distance < 0),
        "jobs: gradient_length must be NaN or >= 0": ~(jobs.gradient_length < 0),
        "jobs: assign_time must be finite": np.isfinite(jobs.assign_time),
        "jobs: start_time must be NaN or not before assign_time": np.isnan(jobs.start_time)
        | (jobs.start_time >= jobs.assign_time) & np.isfinite(jobs.start_time),
        "jobs: arrival_time must be NaN or not before start_time": np.isnan(jobs.arrival_time)
        | ~(jobs.arrival_time < jobs.start_time) & np.isfinite(jobs.arrival_time),
        "jobs: an applied or dropped job has a start_time and an arrival_time": ~arrived
        | ~np.isnan(jobs.arrival_time) & ~np.isnan(jobs.start_time),
        "jobs: the applied jobs, and no others, have contributions": contributes
        == (jobs.fate == JobStatus.APPLIED),
        "contributions: entry must be >= -1": rows.entry >= -1,
        "contributions: first_step < end_step <= n_steps": (rows.first_step < rows.end_step)
        & (rows.end_step <= n_steps),
        "contributions: rows must be sorted by first_step, then entry": np.append(
            True, (order > 0) | (order == 0) & (np.diff(rows.entry) >= 0)
        ),
        "contributions: a job cannot enter a step before the one it read": rows.first_step
        >= jobs.read_step[rows.job],
        "contributions: weight must be finite": np.isfinite(rows.weight),
        "absences: worker must lie in [0, n_workers)": (absences.worker >= 0)
        & (absences.worker < n_workers),
        "absences: begin_time must be finite, and not after end_time": np.isfinite(
            absences.begin_time
        )
        & ~(absences.end_time < absences.begin_time),
        "mixings: worker and other must be two in [0, n_workers)": (mixings.worker >= 0)
        & (mixings.other >= 0)
        & (np.maximum(mixings.worker, mixings.other) < n_workers)
        & (mixings.worker != mixings.other),
        "mixings: 0 <= first_step < end_step <= n_steps": (mixings.first_step >= 0)
        & (mixings.first_step < mixings.end_step)
        & (mixings.end_step <= n_steps),
        "mixings: rows must be sorted by first_step": np.diff(mixings.first_step, prepend=0) >= 0,
        "mixings: weight must lie in [0, 1]": (mixings.weight >= 0) & (mixings.weight <= 1),
        "mixings: vectors must be >= 1": mixings.vectors >= 1,
        "steps: time must be finite and never fall": np.isfinite(step_times)
        & (np.diff(step_times, prepend=0.0) >= 0),
    }
    for rule, holds in rules.items():
        _require(what, rule, holds)
    single = rows.entry < 0
    _require(
        what,
        "contributions: outside the table (entry -1) a row lasts one step",
        ~single | (rows.end_step == rows.first_step + 1),
    )
    if not single.all():
        _require(what, _TABLE_RULE, _table_holds(rows, n_jobs))


_TABLE_RULE = (
    "contributions: the gradients of an entry have one weight and leave together, and a job stays "
    "in its entry"
)


def _table_holds(rows: Contributions, n_jobs: int) -> np.ndarray:
    """Say of each row whether it is what holding, weighing and clearing an entry can give; those
    that come after the first that is not are not looked at."""
    holds = np.ones(rows.job.size, bool)
    table = np.flatnonzero(rows.entry >= 0)
    entries, entry = np.unique(rows.entry[table], return_inverse=True)
    columns = (rows.job, rows.first_step, rows.end_step, rows.weight)
    job, first, end, weight = (np.ascontiguousarray(column[table]) for column in columns)
    of_jobs, of_entries = np.full((4, n_jobs), -1), np.zeros((5, entries.size), np.int64)
    last_weight = np.zeros(entries.size)
    bad = _first_bad(job, entry, first, end, weight, of_jobs, of_entries, last_weight)
    if bad >= 0:
        holds[table[bad]] = False
    return holds


_I, _F, _II = types.int64[::1], types.float64[::1], types.int64[:, ::1]


@compiled(types.int64(_I, _I, _I, _I, _F, _II, _II, _F))
def _first_bad(job, entry, first, end, weight, of_jobs, of_entries, last_weight):
    """Return the first row of a table that no server could have written; −1 if there is none.

    Rows of one entry and step are a group: their gradients begin to count. What an entry holds is a
    generation of jobs, and its rows that are not ended are another; each job has the number of the
    last that it belonged to, and numbers are never used again.
    """
    home, seen, held, is_open = of_jobs[0], of_jobs[1], of_jobs[2], of_jobs[3]
    holds, n_held, opened, n_open, until = (
        of_entries[0], of_entries[1], of_entries[2], of_entries[3], of_entries[4],
    )  # fmt: skip
    start = 0
    while start < job.size:
        which, step = entry[start], first[start]
        if until[which] <= step:
            n_open[which] = 0
        if n_open[which] == 0:  # the first row says what those of the others must be
            until[which], last_weight[which], opened[which] = end[start], weight[start], start + 1
        stop, n_again = start, 0
        while stop < job.size and entry[stop] == which and first[stop] == step:
            one = job[stop]
            if (
                seen[one] == start
                or (home[one] >= 0 and home[one] != which)
                or is_open[one] == opened[which]
                or end[stop] != until[which]
                or weight[stop] != last_weight[which]
            ):
                return start
            home[one], seen[one] = which, start
            n_again += held[one] == holds[which]
            stop += 1
        n_stay = n_open[which] + n_again
        if n_stay != 0 and n_stay != n_held[which]:
            return start
        if n_stay == 0:
            holds[which] = start + 1
        n_open[which] += stop - start
        n_held[which] = n_stay + stop - start - n_again
        for row in range(start, stop):
            held[job[row]], is_open[job[row]] = holds[which], opened[which]
        start = stop
    return -1


def _require(what: str, rule: str, holds: np.ndarray) -> None:
    """Refuse a trace of which a row breaks a rule."""
    if not holds.all():
        row = int(np.argmin(holds))
        raise TraceError(f"{what}: {rule}; row {row} breaks this.")
