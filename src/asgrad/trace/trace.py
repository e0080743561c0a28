"""The trace of a run: who computed what at which model, and which server step used it."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np

from asgrad.errors import TraceError, pluralize
from asgrad.trace import parquet
from asgrad.trace.header import Header
from asgrad.trace.summary import Summary, summarize
from asgrad.trace.tables import (
    Absences,
    Contributions,
    Jobs,
    JobStatus,
    Mixings,
    Tables,
    with_default_columns,
    cast_columns,
)

_NO_ABSENCES, _NO_MIXINGS = Absences(), Mixings()


@dataclass(frozen=True, eq=False)
class Trace:
    """A run without its numbers: its jobs, what they contributed, its steps.

    The direction of step s is d_s = Σ weight · g_job over the contributions that are live at s. The
    delay of a job is its first_step minus its read_step.

    Attributes
    ----------
    jobs : Jobs
        Columns of shape (n_jobs,).
    contributions : Contributions
        Columns of shape (n_contributions,).
    step_times : numpy.ndarray
        float64 of shape (n_steps,): the moment of every step, in seconds.
    header : Header
    absences : Absences
        When workers were away; columns of shape (n_absences,).
    mixings : Mixings
        Which workers mixed their models, where there was no server; columns of shape (n_mixings,).
    recipe : Recipe, optional
        What `header.recipe` is the text of, parts of your own with it. No file keeps it.
    """

    jobs: Jobs
    contributions: Contributions
    step_times: np.ndarray
    header: Header
    absences: Absences = _NO_ABSENCES
    mixings: Mixings = _NO_MIXINGS
    recipe: Any = None

    @classmethod
    def of(cls, tables: Tables, header: Header, recipe: Any = None) -> Trace:
        """Return the trace of these tables; what had not begun by the end has no start."""
        jobs, contributions, step_times, absences, mixings = tables
        late = np.asarray(jobs.start_time) > header.end_time
        if late.any():
            jobs = jobs._replace(start_time=np.where(late, np.nan, jobs.start_time))
        return cls(jobs, contributions, step_times, header, absences, mixings, recipe)

    def __post_init__(self) -> None:
        """Bring all columns to their types."""
        for name in ("contributions", "absences", "mixings"):
            object.__setattr__(self, name, cast_columns(name, getattr(self, name)))
        object.__setattr__(self, "jobs", with_default_columns(cast_columns("jobs", self.jobs)))
        object.__setattr__(self, "step_times", np.asarray(self.step_times, np.float64))

    def __getstate__(self) -> dict[str, Any]:
        """Return what goes to another process, as to a file: a recipe may be of local classes."""
        return {**vars(self), "recipe": None}

    def __repr__(self) -> str:
        """What it is, in one line."""
        header = self.header
        return (
            f"<Trace of {header.recipe}, times {header.times:.60}: "
            f"{pluralize(self.n_workers, 'worker')}, {pluralize(self.n_steps, 'step')}, "
            f"{pluralize(self.n_jobs, 'job')}, {header.end_time:g} s>"
        )

    @property
    def tables(self) -> Tables:
        """All tables."""
        return Tables(self.jobs, self.contributions, self.step_times, self.absences, self.mixings)

    @property
    def n_steps(self) -> int:
        """How many steps the server took."""
        return int(self.step_times.size)

    @property
    def n_jobs(self) -> int:
        """How many jobs were assigned."""
        return int(self.jobs.worker.size)

    @property
    def n_gradients(self) -> int:
        """How many gradients came to the server; a job may be made of several."""
        return int(self.jobs.work[self.jobs.delivered].sum(dtype=np.int64))

    @property
    def n_workers(self) -> int:
        """How many workers there were."""
        return self.header.n_workers

    @property
    def n_sent(self) -> int:
        """How many vectors workers without a server sent one another.

        Each has a model's size, or that of its code where they have models of their own, and the
        recipe an encoder.
        """
        rows = self.mixings
        return int(2 * ((rows.end_step - rows.first_step) * rows.vectors).sum())

    @cached_property
    def first_steps(self) -> np.ndarray:
        """int64 of shape (n_jobs,): the first step that used each job; −1 where none did."""
        first = np.full(self.n_jobs, -1, np.int64)
        # Rows are sorted by first_step: written backwards, the earliest row of a job stays.
        first[self.contributions.job[::-1]] = self.contributions.first_step[::-1]
        return first

    @cached_property
    def delays(self) -> np.ndarray:
        """int64: the delay τ = first_step − read_step of every applied job, in job order."""
        used = self.jobs.fate == JobStatus.APPLIED
        return self.first_steps[used] - self.jobs.read_step[used]

    @cached_property
    def last_steps(self) -> np.ndarray:
        """int64 of shape (n_jobs,): the last step that used each job; −1 where none did. A table
        may have a gradient for many."""
        last = np.full(self.n_jobs, -1, np.int64)
        rows = self.contributions
        np.maximum.at(last, rows.job, np.minimum(rows.end_step, self.n_steps) - 1)
        return last

    @property
    def oldest(self) -> int:
        """How many steps the model had taken at most since a gradient was read that it used: the
        longest delay, and more where a table has gradients for several steps."""
        used = self.jobs.fate == JobStatus.APPLIED
        return int((self.last_steps[used] - self.jobs.read_step[used]).max(initial=0))

    @cached_property
    def summary(self) -> Summary:
        """Delays, concurrency, shares of work and idle time, in numbers."""
        return summarize(self.tables, self.first_steps, self.n_workers, self.header.end_time)

    def until(self, step: int) -> Trace:
        """Return the trace of the run up to x_step: what later steps used is in flight.

        Raises
        ------
        TraceError
            If the run has no such step.
        """
        if not 0 <= step <= self.n_steps:
            raise TraceError(f"the trace ends at step {self.n_steps}, it has no step {step}.")
        end = float(self.step_times[step - 1]) if step else 0.0
        rows = Contributions(*(c[self.contributions.first_step < step] for c in self.contributions))
        jobs, is_there = self._jobs_until(step, end, rows)
        place = np.cumsum(is_there) - 1
        rows = rows._replace(job=place[rows.job], end_step=np.minimum(rows.end_step, step))
        gone = Absences(*(column[self.absences.begin_time <= end] for column in self.absences))
        gone = gone._replace(end_time=np.where(gone.end_time <= end, gone.end_time, np.nan))
        header = replace(self.header, end_time=end, stopped_by="steps")
        tables = Tables(jobs, rows, self.step_times[:step].copy(), gone, self._mixings_until(step))
        return Trace.of(tables, header, self.recipe)

    def _jobs_until(self, step: int, end: float, rows: Contributions) -> tuple[Jobs, np.ndarray]:
        """Return what had become of the jobs by x_step, at `end`, and which had been assigned.

        Of what came at that very moment, what later steps used came after x_step, unless it stood
        in a table.
        """
        jobs, used = self.jobs, np.zeros(self.n_jobs, bool)
        used[rows.job] = True
        ahead = self.header.own_models  # of the slowest, which x_step waits for
        is_there = used | (jobs.assign_time <= end) & (ahead | (jobs.read_step <= step))
        single = np.zeros(self.n_jobs, bool)
        single[self.contributions.job[self.contributions.entry < 0]] = True
        came = used | (jobs.arrival_time < end) | (jobs.arrival_time == end) & (ahead | ~single)
        settled = used | came & (jobs.fate != JobStatus.APPLIED)
        jobs = jobs._replace(
            read_step=np.minimum(jobs.read_step, step),
            arrival_time=np.where(came, jobs.arrival_time, np.nan),
            fate=np.where(settled, jobs.fate, np.int8(JobStatus.IN_FLIGHT)),
            fresh=np.where(came, jobs.fresh, np.int8(0)),
            finish_time=np.where(jobs.finish_time <= end, jobs.finish_time, np.nan),
            view_distance=np.where(used, jobs.view_distance, np.nan),
            gradient_length=np.where(used, jobs.gradient_length, np.nan),
        )
        return Jobs(*(column[is_there] for column in jobs)), is_there

    def _mixings_until(self, step: int) -> Mixings:
        """Return the mixings of the steps before one."""
        kept = self.mixings.first_step < step
        rows = Mixings(*(column[kept] for column in self.mixings))
        return rows._replace(end_step=np.minimum(rows.end_step, step))

    def equals(self, other: Trace) -> bool:
        """Say whether two traces have the same tables, bit for bit, and the same header.

        The texts of the worker times may differ: the same times can be said in many ways, such as
        with the bytes of a model, which `simulate` is told and `train` knows; what they came to
        stands in the tables. A simulation has bound nothing, which is no difference either.
        """
        mine, theirs = (
            (*run.jobs, *run.contributions, run.step_times, *run.absences, *run.mixings)
            for run in (self, other)
        )
        passed: dict[str, Any] = {"times": ""}
        if not (self.header.bound and other.header.bound):
            passed["bound"] = {}
        return replace(self.header, **passed) == replace(other.header, **passed) and all(
            a.dtype == b.dtype and np.array_equal(a, b, equal_nan=a.dtype.kind == "f")
            for a, b in zip(mine, theirs, strict=True)
        )

    def save(self, path: str | Path, *, overwrite: bool = True, elsewhere: bool = False) -> Path:
        """Write the trace as a folder of Parquet files; return where it stands.

        Parameters
        ----------
        path : path
        overwrite : bool
            Replace a trace that is there; otherwise it is refused.
        elsewhere : bool
            Where something else has come to stand there, take a free name beside it; where it
            cannot be written, save it among the temporary files of the system.

        Raises
        ------
        TraceError
            If the folder cannot be written.
        """
        return parquet.write(
            self.tables, self.header, path, overwrite=overwrite, elsewhere=elsewhere
        )

    @classmethod
    def load(cls, path: str | Path, *, recipe: Any = None) -> Trace:
        """Read a trace.

        Parameters
        ----------
        path : path
        recipe : recipe, optional
            That of the run, where it has a method or parts of your own: a file knows their names.

        Raises
        ------
        TraceError
            If there is none, or it is damaged, foreign or of another version.
        """
        tables, header = parquet.read(path)
        return cls.of(tables, header, recipe)
