"""Workers as threads of one process: the kernels, and torch, release the GIL."""

from __future__ import annotations

import atexit
import queue
import threading
import time
import weakref
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np

from asgrad._compat.members import has_deprecated_members
from asgrad._compat.parameters import accepts_deprecated_keywords
from asgrad.encoders.base import n_remembered
from asgrad.errors import ArgumentTypeError, check_type, check_positive, describe_error
from asgrad.kernels import precompile
from asgrad.problems.base import Packed
from asgrad.times import AnyTimes, Conditions, parse_times
from asgrad.times.base import remind
from asgrad.trace import JobStatus, Tables
from asgrad.training.workers.base import (
    MAX_WAIT,
    POLL_INTERVAL,
    NOT_FINITE,
    Arrival,
    TimeoutClock,
    Computation,
    Job,
    Joined,
    FailurePolicy,
    WorkerHealth,
    RunContext,
    Session,
    Workers,
    make_arrival,
    has_lost_encoder_state,
    check_slowdown,
    make_computation,
    failed_arrival,
    run_in_temporary_thread,
    make_job_history,
    warm_up,
)

_FAREWELL = 30.0  # seconds
_EXITING: weakref.WeakKeyDictionary[threading.Thread, float] = weakref.WeakKeyDictionary()
"""Threads at their last job, and the seconds that a process which ends waits for each."""


def join_at_exit(threads: Iterable[threading.Thread], records: Iterable[WorkerHealth]) -> None:
    """Let threads go that may be at their last job; the process waits for them before it ends.

    One that came back to Python from torch while that shuts down would abort the process.
    A last job may take twice as long as the longest in the records of the run.
    """
    took = [seconds for record in records for seconds in list(record.durations)]
    _EXITING.update(dict.fromkeys(threads, max([_FAREWELL, *(2 * seconds for seconds in took)])))


@atexit.register
def _wait_for_last_jobs() -> None:
    """Wait for them, but not for ever."""
    began = time.monotonic()
    with suppress(KeyboardInterrupt):
        for thread, wait_timeout in list(_EXITING.items()):
            thread.join(timeout=max(0.0, began + wait_timeout - time.monotonic()))


@has_deprecated_members
@accepts_deprecated_keywords
@dataclass(frozen=True)
class Threads(Workers):
    """Workers that are threads of this process.

    Parameters
    ----------
    n_workers : int, optional
        If given, must be the problem's.
    slowdown : sequence of float >= 1, optional
        Each worker's factor: after a gradient it sleeps until the job has taken that many times as
        long. Stages unequal machines; jobs of less than a millisecond get slower than asked for, by
        what the system takes to wake a thread.
    sleep : Times or str, optional
        Seconds that a worker sleeps in every job, on top of computing.
    timeout_factor : float > 0
        A job that takes longer than this many times its worker's median is given up and its thread
        left behind. It counts from the sixth job on.
    min_timeout : float > 0
        Seconds below which no job is given up.
    first_deadline : float > 0
        Seconds after which one of a worker's first five jobs is given up.
    restarts : int >= 0
        How often in a row a worker may fail before it gets no more jobs. A job that hangs counts to
        the end: its thread stays.
    """

    n_workers: int | None = None
    slowdown: Sequence[float] | None = None
    sleep: AnyTimes | None = None
    timeout_factor: float = 50.0
    min_timeout: float = 10.0
    first_deadline: float = 3600.0
    restarts: int = 3

    def __post_init__(self) -> None:
        if self.sleep is not None:
            if isinstance(self.sleep, str):
                object.__setattr__(self, "sleep", parse_times("Threads", self.sleep))
            check_type("Threads", "sleep", self.sleep, AnyTimes, "ag.times.Exponential(0.1)")
            if isinstance(self.sleep, Conditions):
                raise ArgumentTypeError(
                    "Threads: sleep must be worker times without conditions, which are for virtual "
                    f"time, got {self.sleep.label}."
                )
        FailurePolicy.of(self)

    def open(self, context: RunContext) -> Session:
        """Start the threads, after one gradient has compiled or loaded the kernels."""
        n, limits = context.problem.n_workers, FailurePolicy.of(self)
        limits.check_workers(n)
        pauses = SleepSchedule(self, n, context.seed, context.past)
        data = context.problem.packed(np.dtype(context.dtype))  # one copy for all, to the end
        run_in_temporary_thread(partial(warm_up, context))
        session = _ThreadSession(context, data, pauses.names)
        try:
            for i in range(n):
                anew = has_lost_encoder_state(context, i)
                session.add(_ThreadWorker(context, pauses, i, WorkerHealth(limits), anew))
        except BaseException:  # no memory, or no more threads
            session.close()
            raise
        return session


class SleepSchedule:
    """How long the threads of a run sleep beside computing."""

    def __init__(
        self,
        workers: Threads,
        n_workers: int,
        seed: int,
        past: Callable[[], Tables] | None = None,
    ):
        self._slowdown = check_slowdown("Threads", workers.slowdown, n_workers)
        self._sleep = workers.sleep.begin(n_workers, seed) if workers.sleep else None
        if self._sleep:
            remind(self._sleep, past)
        self.names = list(self._sleep.names) if self._sleep else []
        precompile(self._sleep and self._sleep.seconds)

    def after(self, worker: int, draw: int, start: float, took: float) -> float:
        """Return the seconds that a worker sleeps after a job that took so long."""
        pause, sleep = (self._slowdown[worker] - 1.0) * took, self._sleep
        if sleep is None:
            return min(pause, MAX_WAIT)
        asleep = sleep.seconds(sleep.scales, sleep.shape, sleep.key, worker, draw, start)
        what = f"the time of worker {worker} for draw {draw}"
        return min(pause + check_positive("Threads", what, asleep, zero=True), MAX_WAIT)


class _ThreadSession(Session):
    """The threads of one run."""

    def __init__(self, context: RunContext, data: Packed | None, names: list[str]):
        self._context, self._data, self._names = context, data, names
        self._workers: list[_ThreadWorker] = []
        self._while_awake = TimeoutClock(context.clock)
        self._swapping = threading.Lock()

    def add(self, worker: _ThreadWorker) -> None:
        """Take on a worker, before the run begins."""
        self._workers.append(worker)

    def submit(self, job: Job, x: np.ndarray) -> bool:
        """Queue a job for its worker; False if the worker takes no more."""
        with self._swapping:
            worker = self._workers[job.worker]
            if worker.gone:
                return False
            worker.put(job, x)
            return True

    def wait(self, until: float) -> Sequence[Arrival | Joined]:
        """Wait until the run wants its thread, or as told; return the jobs past their deadline.

        All else the workers deliver themselves: a thread less to wake for every gradient.
        """
        now = self._context.clock
        self._context.wanted.wait(min(max(until - now(), 0.0), POLL_INTERVAL))
        self._while_awake.look()
        late: list[Arrival] = []
        for index, worker in enumerate(self._workers):
            job, limit = worker.running, worker.record.timeout
            if job is None:
                continue
            if self._while_awake.after(job.start_time) > limit:
                with self._swapping:  # no job may be put into the inbox that is given up
                    fresh = worker.replace_if_running(job)
                    if fresh is None:
                        continue
                    self._workers[index] = fresh
                late.append(failed_arrival(job, f"no answer within {limit:.3g} s", gone=fresh.record_failure()))
        return late

    def memories(self) -> list[np.ndarray] | None:
        """Return what the encoders remembered after the last job of each that the server took."""
        if n_remembered(self._context.encoder) == 0:
            return None
        return [worker.encoder_state() for worker in self._workers]

    def facts(self) -> dict[str, Any]:
        """Return what the workers are called where they sleep by a table of times."""
        return {"names": self._names}

    def close(self) -> None:
        """Tell the workers to stop after the job they are at; do not wait for one that hangs."""
        for worker in self._workers:
            worker.stop()
        for worker in self._workers:
            worker.thread.join(timeout=0.5)
        records = [worker.record for worker in self._workers]
        join_at_exit([worker.thread for worker in self._workers], records)
        self._data = None


class _ThreadWorker:
    """One worker: a thread, its inbox, and how it has done."""

    def __init__(
        self,
        context: RunContext,
        pauses: SleepSchedule,
        index: int,
        record: WorkerHealth,
        fresh: bool = False,
    ):
        self._settings = (context, pauses, index, record)
        self.history = make_job_history(context, fresh)
        self.inbox: queue.SimpleQueue[tuple[Job, np.ndarray] | None] = queue.SimpleQueue()
        self.running: Job | None = None
        self.record = record
        self.gone = False
        self._stopped = False
        self._ending = threading.Lock()
        self._awake = threading.Event()
        # Made here, where an error is raised; held by the thread alone, and no longer than it runs.
        compute = make_computation(context, index)
        self.memory = compute.encoder_state
        if context.memories is not None and not fresh:
            self.memory.blocks[:] = context.memories[index]
        self.thread = threading.Thread(
            target=self._work, args=(compute,), daemon=True, name=f"asgrad-{index}"
        )
        self.thread.start()

    def encoder_state(self) -> np.ndarray:
        """Return what the encoder remembered after the last job that the server took; NaN if there
        is none since the worker began anew."""
        assert self.history is not None
        if self.history.was_reset:
            return np.full_like(self.memory.blocks, np.nan)
        return self.memory.after(self.history.delivered)

    def put(self, job: Job, x: np.ndarray) -> None:
        """Queue a job; one that was called off is slept through no further."""
        self.inbox.put((job, x))
        running = self.running
        if running is not None and running.fate != JobStatus.IN_FLIGHT:
            self._awake.set()

    def stop(self) -> None:
        """Take no further job."""
        self._stopped = True
        self._awake.set()
        self.inbox.put(None)

    def record_failure(self) -> bool:
        """Count a failure; say whether the worker takes no more jobs."""
        self.gone = self.record.record_failure()
        return self.gone

    def replace_if_running(self, late: Job) -> _ThreadWorker | None:
        """Return a fresh worker with the jobs that wait; this thread is left to itself.

        None if it has just ended its late job: it may be at the next one.
        """
        with self._ending:
            if self.running is not late:  # or another thread has found it late, too
                return None
            self.running, self._stopped = None, True
        self._awake.set()
        self.record.n_abandoned += 1
        fresh = _ThreadWorker(*self._settings, fresh=True)
        while not self.inbox.empty():
            fresh.inbox.put(self.inbox.get())
        return fresh

    def _work(self, compute: Computation) -> None:
        """Compute one job after the other."""
        context, pauses, index, record = self._settings
        shape, dtype = (context.problem.dim, 1), np.dtype(context.dtype)
        now = context.clock
        while not self._stopped:
            item = self.inbox.get()
            if item is None or self._stopped:
                return
            if context.deliver(()):  # who has dealt with it has had a turn
                context.wanted.set()  # nobody else may be left to deal with what waits
            job, x = item
            if job.fate != JobStatus.IN_FLIGHT:
                continue  # called off while it waited
            job.start_time = now()
            self.running = job
            failure, finite, mark = "", False, None
            gradient: np.ndarray | None = None
            try:
                gradient = np.empty(shape, dtype)
                mark = self.history.begin_job(job) if self.history else None
                finite = compute(x, job.draw, gradient, job.work, mark)
                pause = pauses.after(index, job.draw, job.start_time, now() - job.start_time)
                if pause > 0:
                    self._sleep(job, now() + pause)
            except BaseException as error:  # whatever a user's problem raises, sys.exit() as well
                failure, finite = describe_error(error), False
            if job.fate == JobStatus.IN_FLIGHT:
                record.durations.append(now() - job.start_time)
            with self._ending:
                self.running = None
                if self._stopped:
                    return
            if self.history and mark and not finite:
                self.history.drop(job)
                self.memory.roll_back(mark)
            if failure:
                arrival = failed_arrival(job, failure, gone=self.record_failure())
            else:
                assert gradient is not None
                record.failures = record.n_abandoned
                arrival = make_arrival(job, gradient if finite else NOT_FINITE)
            something_waits = context.deliver([arrival])
            gradient = None  # neither is to be held while the next one is computed
            del arrival
            while something_waits and self.inbox.empty():
                something_waits = context.deliver(())

    def _sleep(self, job: Job, end: float) -> None:
        """Sleep until `end` on the run's clock, as long as the job is wanted."""
        now = self._settings[0].clock
        while job.fate == JobStatus.IN_FLIGHT and not self._stopped and (left := end - now()) > 0:
            self._awake.wait(left)
            self._awake.clear()
