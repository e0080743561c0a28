"""The server of a live run: it carries out a method's decisions, steps, and keeps the journal.

It knows no clock and no workers: it is told what arrived and when, and names the jobs that are to
be given out. What decisions mean is the ledger's business, as in the simulator, and its arithmetic
is that of `replay`: so the trace gives back its model bit for bit.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from asgrad.engine.simulation.state_arrays import ActionCode
from asgrad.engine.simulation.state_storage import MAX_RESERVED_JOBS, StateStorage, describe_invalid_decision
from asgrad.errors import AsgradError
from asgrad.kernels import entry_point, is_compiled, precompile
from asgrad.kernels.timestamps import latest_tied
from asgrad.methods.base import RULE, Method, MethodInit
from asgrad.trace import JobStatus, Tables
from asgrad.training.event_log import EventKind, EventLog, LogChunk
from asgrad.training.server.events import OVERFLOW, INVALID_DECISION, EventRecord, reapply_events, record_event, get_recorder
from asgrad.training.server.updates import ModelUpdater
from asgrad.training.snapshot import Snapshot
from asgrad.training.workers.base import Job

_ASSIGNED, _CANCELLED, _ROW, _SHOWN, _STEP, _FINISHED, _APPLIED, _HELD, _CLEARED = map(int, ActionCode)
_FATES = {int(fate): fate for fate in JobStatus}


@dataclass(slots=True)
class ServerActions:
    """What is to be done after an arrival, in this order."""

    cancelled: list[Job] = field(default_factory=list)
    assigned: list[Job] = field(default_factory=list)
    n_steps: int = 0


class ParameterServer:
    """The state of a live run.

    Parameters
    ----------
    method : Method
    opening : Opening
        What `method.begin` returned.
    n_workers : int
    numbers : Arithmetic
        The model and its steps, at x_0.
    works : numpy.ndarray, optional
        As `StateStorage` takes it.
    """

    def __init__(
        self,
        method: Method,
        opening: MethodInit,
        n_workers: int,
        numbers: ModelUpdater,
        works: np.ndarray | None = None,
    ):
        self.method, self.opening, self.n_workers = method, opening, n_workers
        self.event_log = EventLog()
        self.sends = False
        """Whether gradients take time on their way, of which the workers tell."""
        self._works = works
        self._books = StateStorage(
            opening, n_workers, record=False, works=works, any_worker=method.any_worker
        )
        self._jobs: dict[int, Job] = {}  # by slot: those in flight, and those that wait for a step
        self._numbers = numbers
        precompile(opening.rule)  # before the run's clock starts
        compiled = is_compiled(opening.rule)
        self._rule = entry_point(opening.rule, RULE) if compiled else opening.rule
        get_recorder()

    @property
    def n_steps(self) -> int:
        """The steps that have been taken."""
        return self._numbers.n_steps

    @property
    def has_begun(self) -> bool:
        """Whether any job was assigned."""
        return self._books.count("assigned") > 0

    @property
    def n_in_flight(self) -> int:
        """The jobs that are still to arrive."""
        return self._books.count("flying")

    @property
    def waiting(self) -> list[int]:
        """Workers whose next job waits for `assign_waiting`."""
        n_waiting = self._books.count("n_waiting")
        return self._books.state.waiting["worker"][:n_waiting].tolist() if n_waiting else []

    @property
    def all_present(self) -> bool:
        """Whether every worker takes jobs."""
        return not self._books.state.presence["away"].any()

    def is_away(self, worker: int) -> bool:
        """Say whether a worker takes no jobs."""
        return bool(self._books.state.presence["away"][worker])

    def start(self, now: float) -> ServerActions:
        """Assign the first jobs."""
        return self._tell(EventKind.RUN_STARTED, 0, -1, now)

    def model(self, step: int) -> np.ndarray:
        """Return x_step, of shape (dim, 1); a view that stays valid while a job reads it."""
        return self._numbers.model(step)

    @property
    def x(self) -> np.ndarray:
        """The model now, of shape (dim, 1)."""
        return self.model(self.n_steps)

    def arrive(
        self, job: Job, gradient: np.ndarray | None, now: float, *, more: bool = False
    ) -> ServerActions:
        """Put an arrived gradient, of shape (dim, 1), to the method and carry out what it says.

        With `more` it is one of several that were waiting: the jobs that the method assigns wait
        for `assign_waiting`, so that they all read the model after the last of these.
        """
        if job.fresh:
            self._tell_of(EventKind.ENCODER_RESET, job.worker, job.row, now)
        job.delivered = True
        ledger = self._books.state
        self._note_sending(job, now)
        out = ledger.out
        out[0, 0], out[0, 1], out[0, 2] = 0, now, now - job.start_time
        self._books.set_count("arriving", job.slot)
        self._rule(self.opening.state, job.worker, job.read_step, self.n_steps, out)
        job.arrival_time, job.gradient = now, gradient
        kind = EventKind.ARRIVED_IN_BATCH if more else EventKind.ARRIVED
        return self._tell(kind, job.worker, job.row, now, job.start_time)

    @property
    def has_timers(self) -> bool:
        """Whether the method may set alarms."""
        return bool(self._books.state.alarms.size)

    @property
    def next_alarm(self) -> float:
        """When the first of the method's alarms is due; infinity where none is set."""
        alarms = self._books.state.alarms
        return float(alarms.min()) if alarms.size else math.inf

    def fire_timer(self, now: float) -> ServerActions:
        """Put the first alarm that is due to the method and carry out what it says."""
        ledger = self._books.state
        due = ledger.alarms <= latest_tied(ledger.alarms.min(keepdims=True))
        alarm = int(np.flatnonzero(due)[0])  # of one moment, the lowest number
        ledger.out[0] = 0, now, math.nan
        self._rule(self.opening.state, -1 - alarm, -1, self.n_steps, ledger.out)
        return self._tell(EventKind.TIMER_FIRED, alarm, -1, now)

    def assign_waiting(self, now: float) -> ServerActions:
        """Assign, at the current model, the jobs that wait since arrivals with `more`."""
        return self._tell_of(EventKind.BATCH_ENDED, 0, -1, now)

    def expects(self, job: Job) -> bool:
        """Say whether a job is still to arrive: not cancelled, given up, or arrived before."""
        return job.fate == JobStatus.IN_FLIGHT and math.isnan(job.arrival_time)

    def lose(self, job: Job, now: float) -> ServerActions:
        """Give a job up whose worker failed; another in its place is given out, or owed."""
        self._note_sending(job, now)
        job.arrival_time = now
        return self._tell_of(EventKind.LOST, job.worker, job.row, now, job.start_time)

    def leave(self, worker: int, now: float) -> None:
        """Note that a worker takes no more jobs."""
        if not self.is_away(worker):
            self._tell_of(EventKind.LEFT, worker, -1, now)

    def join(self, worker: int, now: float) -> ServerActions:
        """Note that a worker takes jobs; it gets at once what is owed to it, or to anyone."""
        return self._tell_of(EventKind.JOINED, worker, -1, now)

    def unfinished(self) -> list[Job]:
        """Return the jobs that are still to arrive, in the order of their assignment."""
        open_jobs = (job for job in self._jobs.values() if math.isnan(job.arrival_time))
        return sorted(open_jobs, key=lambda job: job.row)

    def snapshot(self) -> Snapshot:
        """Return the numbers that `restore` needs beside the journal."""
        waiting = {job.row: job.gradient for job in self._jobs.values() if job.gradient is not None}
        snapshot = self._numbers.snapshot(list(waiting.values()))
        snapshot.frozen["gradient_rows"] = np.array(list(waiting), np.int64)
        return snapshot

    def snapshot_of_model(self) -> Snapshot:
        """Return the newest model alone."""
        return self._numbers.snapshot_of_model()

    def restore(self, parts: list[LogChunk], state: dict[str, np.ndarray]) -> None:
        """Bring a new server to where journal and numbers were taken.

        The method decides again on all that happened, without any arithmetic; so its own state
        comes back. The numbers are read.

        Raises
        ------
        AsgradError
            If the method decides otherwise than it did then.
        """
        other = AsgradError(
            f"the checkpoint does not fit {self.method.label}: it decides otherwise than it did "
            "when the checkpoint was written."
        )
        books = self._books
        if not reapply_events(books, self.opening, parts, decide=True):
            raise other
        self.event_log.read(parts)
        gradients = dict(zip(state["gradient_rows"].tolist(), state["gradients"], strict=True))
        readers = {books.count("steps"): 1}
        for slot in np.flatnonzero(books.is_in_use()).tolist():
            if books.state.slots["applied"][slot]:
                continue
            found = books.state.slots[slot]
            row, worker, read_step, draw, work = (
                int(found[name]) for name in ("row", "worker", "read_step", "draw", "work")
            )
            job = Job(row, worker, read_step, draw, math.nan, slot=slot, work=work)
            if books.state.slots["arrived"][slot]:
                job.arrival_time, job.gradient = 0.0, gradients.pop(job.row, None)
                if job.gradient is None and not self._numbers.sums:
                    raise other
            self._jobs[slot] = job
            readers[job.read_step] = readers.get(job.read_step, 0) + 1
        try:
            self._numbers.restore(state, books.count("steps"), readers)
        except ValueError as error:
            raise other from error

    def tables(self) -> Tables:
        """Return the trace's tables up to now; the run may go on."""
        books = StateStorage(
            self.opening._replace(keeps_ages=False, keeps_absent=False),  # those of the run
            self.n_workers,
            record=True,
            works=self._works,
            any_worker=self.method.any_worker,
            sends=self.sends,
        )
        books.reserve(min(self._books.count("assigned"), MAX_RESERVED_JOBS))
        parts = self.event_log.chunks()
        reapply_events(books, self.opening, parts, decide=False)
        tables = books.tables()
        for job in self.unfinished():
            tables.jobs.start_time[job.row] = job.start_time
            if self.sends:
                tables.jobs.finish_time[job.row] = job.finish_time
        events = (part.arrays()[0] for part in parts)
        forgot = np.concatenate([each["row"][each["kind"] == EventKind.ENCODER_RESET] for each in events])
        if forgot.size:
            fresh = np.zeros(tables.n_jobs, np.int8)
            fresh[forgot] = 1
            tables = tables._replace(jobs=tables.jobs._replace(fresh=fresh))
        return tables

    def _tell_of(self, *told: Any) -> ServerActions:
        """Tell the books of an event on which the method does not decide."""
        self._books.state.out[0, 0] = 0
        return self._tell(*told)

    def _tell(
        self, kind: EventKind, worker: int, row: int, now: float, start_time: float = math.nan
    ) -> ServerActions:
        """Tell the books of an event, and do what follows from it."""
        books = self._books
        told = EventRecord(int(kind), worker, row, now, start_time)
        status = record_event(books, self.event_log, told)
        if status == INVALID_DECISION:
            raise AsgradError(describe_invalid_decision(type(self.method).__name__, books.state))
        if status == OVERFLOW:
            out = books.state.out
            raise AsgradError(
                f"{type(self.method).__name__}: at most {out.shape[0] - 1} decisions fit one "
                f"arrival, got {out[0, 0]:.0f}."
            )
        orders, numbers = ServerActions(), self._numbers
        for code, slot, entry, weight, flag, work in books.actions():
            if code == _APPLIED:
                numbers.apply(self._jobs[slot], weight)
            elif code == _ROW:
                numbers.use(self._jobs[slot], entry, weight, flag)
            elif code == _STEP:
                numbers.step(now)
                orders.n_steps += 1
            elif code == _FINISHED:
                job = self._jobs.pop(slot)
                job.fate, job.gradient = _FATES[flag], None
                numbers.release(job.read_step)
            elif code == _ASSIGNED:
                # Read off the act: the slot may have been given back, and used again, since.
                job = Job(flag, entry, numbers.n_steps, int(weight), now, slot=slot, work=work)
                self._jobs[slot] = job
                numbers.hold(job.read_step)
                orders.assigned.append(job)
            elif code == _HELD:
                numbers.keep(self._jobs[slot], entry, bool(flag))
            elif code == _SHOWN:
                numbers.add_row(entry, weight, flag)
            elif code == _CLEARED:
                numbers.clear(entry)
            elif code == _CANCELLED:
                job = self._jobs[slot]
                job.arrival_time = now
                orders.cancelled.append(job)
        # What was called off at once, or given to a worker that is away, is not given out.
        orders.assigned = [job for job in orders.assigned if job.fate == JobStatus.IN_FLIGHT]
        for job in orders.cancelled:
            self._note_start(job, now)
        return orders

    def _note_start(self, job: Job, now: float) -> None:
        """Write down when a job that was called off had begun; for the server it has not, if not
        by now."""
        self._note_sending(job, now)
        if job.start_time <= now:
            self._tell_of(EventKind.STARTED, job.worker, job.row, now, job.start_time)

    def _note_sending(self, job: Job, now: float) -> None:
        """Write down when a job's gradient was sent, if that is known and was before now."""
        if self.sends and job.finish_time <= now:
            self._tell_of(EventKind.SENT, job.worker, job.row, now, job.finish_time)
