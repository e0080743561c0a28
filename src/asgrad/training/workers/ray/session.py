"""The actors of one live run, as its server deals with them."""

from __future__ import annotations

import math
import queue
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from typing import Any

import numpy as np

from asgrad.encoders.base import n_remembered
from asgrad.errors import AsgradError, check_integer, describe_error, mention
from asgrad.problems.base import Problem
from asgrad.trace import JobStatus
from asgrad.training.workers.base import (
    POLL_INTERVAL,
    Arrival,
    TimeoutClock,
    Job,
    Joined,
    WorkerHealth,
    RunContext,
    Session,
    make_arrival,
    has_lost_encoder_state,
    failed_arrival,
    make_job_history,
    run_pending_calls,
)
from asgrad.training.workers.ray.actor import JOB_HEADER, MAX_INLINE_BYTES, WorkerActor
from asgrad.training.workers.ray.connection import Connection
from asgrad.training.workers.ray.shared_memory import SlotLease, SlotPool
from asgrad.training.workers.ray.worker import ActorStatus, RayWorker

_LAST_WORDS = 10.0
"""Seconds within which an actor must have ended its job, beyond twice the longest so far, or what
its encoder remembers is lost."""
_DEPTH = 9  # of attributes in attributes, which may go round in a circle


class _Recalled:
    """What encoders remember, an array as soon as all actors have answered; NaN of who does not."""

    def __init__(self, found: list[Any], blank: np.ndarray, wait_timeout: float):
        self._found, self._blank, self._patience = found, blank, wait_timeout

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> np.ndarray:
        """Wait for the answers."""
        end = time.monotonic() + self._patience
        return np.array([self._of(each, end) for each in self._found], dtype)

    def _of(self, found: Any, end: float) -> np.ndarray:
        """Return what one worker's remembers."""
        if isinstance(found, Future):
            try:
                found = found.result(max(0.0, end - time.monotonic()))
            except TimeoutError:
                mention(
                    f"Ray: a worker did not end its job within {self._patience:.3g} s, so that a "
                    "checkpoint lacks what its encoder remembers; resumed, it begins without that."
                )
                found = None
            except Exception:  # the actor is dead
                found = None
        return np.full_like(self._blank, np.nan) if found is None else np.asarray(found)


def put_problems(ray: Any, whole: Problem) -> list[Any]:
    """Put into the object store what each worker needs; once, if that is the same for all.

    Raises
    ------
    AsgradError
        If the problem cannot leave this process.
    """
    shared, found = None, []
    try:
        for worker in range(whole.n_workers):
            part = whole.part_of(worker)
            is_shared = part is whole or part.serves_all
            if is_shared:
                shared = shared or ray.put(part)
            found.append(shared if is_shared else ray.put(part))
    except Exception as error:  # pickle's own, or what __getstate__ raises
        raise AsgradError(
            "Ray: the problem cannot be sent to workers in other processes: "
            f"{describe_error(error.__cause__ or error)}{_place_of_fault(ray, whole)}. Make it of "
            "data that can be pickled, or use ag.Threads."
        ) from error
    return found


def _place_of_fault(ray: Any, whole: Problem) -> str:
    """Return which attribute of which of a problem it is that cannot be pickled."""
    names, part = list[str](), whole
    while len(names) < _DEPTH:
        for name, inner in getattr(part, "__dict__", {}).items():
            try:
                ray.put(inner)
            except Exception:
                names.append(name.lstrip("_"))
                part = inner
                break
        else:
            break
    return f", in its {'.'.join(names)}" if names else ""


class RaySession(Session):
    """The actors of one run.

    Everything is done by the thread that runs `train`. What other threads want, Ray's and those
    that call `leave` and `join`, waits in a queue of things to do, which `wait` empties.

    Parameters
    ----------
    connection : Connection
        Closed with the session.
    context : RunContext
    wait_timeout, start_deadline : float
        As in `Ray`.
    """

    def __init__(
        self,
        connection: Connection,
        context: RunContext,
        wait_timeout: float,
        start_deadline: float,
    ):
        self._connection, (self._ray, self._inline) = connection, connection
        self._context, self._clock = context, context.clock
        self._while_awake = TimeoutClock(context.clock)
        self._patience, self._start_deadline = wait_timeout, start_deadline
        self._dim, self._dtype = context.problem.dim, context.dtype
        self._workers: list[RayWorker] = []
        self._to_do: queue.SimpleQueue[tuple[Callable, tuple]] = queue.SimpleQueue()
        self._happened: list[Arrival | Joined] = []
        self._latest: tuple[int, Any] = (-1, None)
        """The newest model that was put into the object store, and its step."""
        self._problems: list[Any] = []
        """What each worker needs of the problem, in the object store."""
        self._next_look = 0.0
        self._worked_at = -math.inf
        """When a job last ended."""
        n_blocks = n_remembered(context.encoder)
        self._blank = np.zeros((n_blocks, self._dim, 1), self._dtype) if n_blocks else None
        self._last_memories: np.ndarray | None = None
        """What actors remembered when they were killed."""

    def start(
        self, options: list[dict[str, Any]], slowdown: list[float], records: list[WorkerHealth]
    ) -> None:
        """Start the actors, of these options, and wait for those of the first jobs."""
        context = self._context
        actor_class = self._ray.remote(WorkerActor)
        self._problems = put_problems(self._ray, context.problem)
        self._workers = [
            RayWorker(
                actor_class.options(**options[i]),
                (
                    context.key,
                    context.dtype,
                    i,
                    slowdown[i],
                    self._inline,
                    context.encoder,
                    context.work,
                    context.stepsize,
                ),
                records[i],
            )
            for i in range(len(options))
        ]
        for index in range(len(options)):
            self._start(index)
        self._await_first(options)

    def submit(self, job: Job, x: np.ndarray) -> bool:
        """Queue a job for its worker; False if the worker is away."""
        worker = self._workers[job.worker]
        if worker.status != ActorStatus.READY:
            return False
        model: Any = x
        if x.nbytes > self._inline:
            if self._latest[0] != job.read_step:
                self._latest = job.read_step, self._ray.put(x)
            model = self._latest[1]
        worker.waiting.append((job, model))
        self._send_next(worker)
        return True

    def wait(self, until: float) -> Sequence[Arrival | Joined]:
        """Return all that has happened, in order of arrival; wait for it as told.

        Nothing is delivered from Ray's own thread, which must not wait for the server.
        """
        if not self._happened:
            run_pending_calls(self._to_do, min(max(until - self._clock(), 0.0), POLL_INTERVAL))
        if time.monotonic() >= self._next_look:
            self._kill_late()
            self._next_look = time.monotonic() + POLL_INTERVAL
        happened, self._happened = self._happened, []
        return happened

    def may_join(self) -> bool:
        """Say whether an actor is starting, or, for a short while, waits for room, or has left."""
        since = time.monotonic() - self._patience
        return any(worker.may_join(since, self._worked_at) for worker in self._workers)

    def leave(self, worker: int) -> None:
        """Let a worker leave the run, from any thread; its jobs are lost."""
        self._tell(self._left, worker)

    def join(self, worker: int) -> None:
        """Let a worker that left, or is gone, join the run again, from any thread."""
        self._tell(self._joins, worker)

    @property
    def pids(self) -> list[int]:
        """The process of each worker, on whichever node it is; 0 where there is none."""
        return [worker.pid for worker in self._workers]

    def memories(self) -> Any:
        """Return what the encoders remembered after the last job of each that the server took, as
        soon as their actors have said so."""
        if self._blank is None or not self._workers:
            return self._last_memories
        longest = max(max(worker.record.durations, default=0.0) for worker in self._workers)
        found = [worker.encoder_state() for worker in self._workers]
        return _Recalled(found, self._blank, _LAST_WORDS + 2 * longest)

    def close(self) -> None:
        """Kill the actors; stop Ray if it was started here."""
        if self._context.is_saved and self._workers and self._blank is not None:
            self._last_memories = np.array(self.memories())
        for worker in self._workers:
            if worker.actor is not None:
                self._ray.kill(worker.actor)
        self._workers, self._latest, self._problems = [], (-1, None), []
        self._connection.close()
        self._to_do, self._happened = queue.SimpleQueue(), []  # they may hold gradients

    def _tell(self, act: Callable, worker: int) -> None:
        """Have the server's thread do something to a worker."""
        if not self._workers:
            raise AsgradError("Ray: no run is under way that a worker could leave or join.")
        check_integer("Ray", "worker", worker, minimum=0, maximum=len(self._workers) - 1)
        self._to_do.put((act, (worker,)))

    def _follow(self, ref: Any, act: Callable, *arguments: Any) -> None:
        """Have `act(*arguments, future)` done by the server's thread when a call has ended."""
        to_do = self._to_do  # not the one that `close` leaves
        ref.future().add_done_callback(lambda future: to_do.put((act, (*arguments, future))))

    def _start(self, index: int) -> None:
        """Start a worker's actor; it reports when it is ready."""
        worker = self._workers[index]
        anew = worker.actor is not None or has_lost_encoder_state(self._context, index)
        worker.history = make_job_history(self._context, anew)
        memories = None if anew else self._context.memories
        worker.memory = self._blank if memories is None else memories[index]
        self._follow(worker.start(), self._has_begun, index, worker.actor)

    def _has_begun(self, index: int, actor: Any, future: Any) -> None:
        """Give an actor whose process runs the problem; its deadline counts from here."""
        worker = self._workers[index]
        if not worker.is_starting(actor):
            return
        error = future.exception()
        if error is not None:
            self._restart(index, describe_error(error))
            return
        worker.pid, worker.started_at = future.result(), time.monotonic()
        places = self._new_places()
        ref = actor.ready.remote(self._problems[index], places and places.address, worker.memory)
        self._follow(ref, self._is_ready, index, actor, places)

    def _is_ready(self, index: int, actor: Any, places: SlotPool | None, future: Any) -> None:
        """Note that an actor has started, or could not."""
        worker = self._workers[index]
        if not worker.is_starting(actor):
            return
        error = future.exception()
        if error is None:
            worker.status = ActorStatus.READY
            worker.slots = places if future.result() else None
            self._happened.append(Joined(index))
        else:
            self._restart(index, describe_error(error))

    def _await_first(self, options: list[dict[str, Any]]) -> None:
        """Wait for the workers of the first jobs; later ones will join."""
        end = time.monotonic() + self._patience
        while self.may_join() and (left := end - time.monotonic()) > 0:
            run_pending_calls(self._to_do, min(left, POLL_INTERVAL))
            self._kill_late()
        if self._is_near():
            mention(
                f"Ray: no worker is ready after {self._patience:g} s, but some have started, and "
                "load data, compile, or are at their first gradient. They are waited for, for "
                f"{self._start_deadline:g} s at most (start_deadline)."
            )
        while self._is_near():
            run_pending_calls(self._to_do, POLL_INTERVAL)
            self._kill_late()
        self._happened.clear()  # all are present at the start
        n_ready = sum(worker.status == ActorStatus.READY for worker in self._workers)
        if n_ready < len(self._workers):
            self._say_who_is_missing(n_ready, options)

    def _is_near(self) -> bool:
        """Say whether nobody is ready, but somebody's process runs."""
        starting = [each for each in self._workers if each.status == ActorStatus.STARTING]
        is_ready = any(each.status == ActorStatus.READY for each in self._workers)
        return not is_ready and any(each.started_at < math.inf for each in starting)

    def _say_who_is_missing(self, n_ready: int, options: list[dict[str, Any]]) -> None:
        """Warn that the run begins without some workers, and say why; raise if there is none."""
        why = next((worker.failure for worker in self._workers if worker.failure), "")
        if why and n_ready == 0:
            raise AsgradError(f"Ray: no worker could start: {why}")
        why = why or (
            f"each asks for {options[0]['num_cpus']:g} CPUs, {options[0]['num_gpus']:g} GPUs and "
            f"{options[0]['resources'] or 'no other resources'}, the cluster has "
            f"{self._ray.cluster_resources()}. Ask for less if that is too little, or give more "
            "patience if processes take long to start."
        )
        if n_ready == 0:
            raise AsgradError(f"Ray: no worker was ready within {self._patience:g} s: {why}")
        mention(
            f"Ray: {n_ready} of {len(self._workers)} workers were ready within {self._patience:g} "
            f"s; the run begins with them, others may join: {why}"
        )

    def _new_places(self) -> SlotPool | None:
        """Return memory for an actor's gradients, in case that it is on this machine."""
        encoder = self._context.encoder
        if (encoder and encoder.sends_codes) or self._dim * np.dtype(
            self._dtype
        ).itemsize <= MAX_INLINE_BYTES:
            return None
        try:
            return SlotPool(self._dim, self._dtype)
        except OSError:
            return None

    def _restart(self, index: int, why: str) -> None:
        """Kill a worker's actor and start another, unless it has failed too often."""
        worker = self._workers[index]
        worker.failure = why
        self._kill(worker, ActorStatus.GONE)
        if not worker.record.record_failure():
            self._start(index)

    def _kill(self, worker: RayWorker, status: ActorStatus) -> None:
        """Kill a worker's actor."""
        self._ray.kill(worker.actor)
        worker.stop(status)

    def _send_next(self, worker: RayWorker) -> None:
        """Send a worker the next job that is still wanted, if it is free."""
        while worker.running is None and worker.waiting:
            job, model = worker.waiting.popleft()
            if job.fate != JobStatus.IN_FLIGHT:
                continue  # called off while it waited
            worker.running = job
            job.start_time = self._clock()
            loan = worker.slots.lease() if worker.slots else None
            mark = worker.history.begin_job(job) if worker.history else (-1, -1)
            head = JOB_HEADER.pack(job.draw, job.work, loan.slot if loan else -1, *mark)
            if isinstance(model, np.ndarray):  # bytes: Ray sends them with the least ado
                ref = worker.compute.remote(b"".join((head, model.data)))
            else:
                ref = worker.compute.remote(head, model)
            self._follow(ref, self._has_ended, job, worker.actor, loan)

    def _has_ended(self, job: Job, actor: Any, loan: SlotLease | None, future: Any) -> None:
        """Take a job's result, or why there is none."""
        self._worked_at = time.monotonic()
        worker = self._workers[job.worker]
        if actor is not worker.actor or worker.running is not job:
            return  # of an actor that was given up
        error = future.exception()
        if error is None:
            worker.running = None
            worker.record.durations.append(self._clock() - job.start_time)
            worker.record.failures = 0
            found = future.result()
            if found is None and loan is not None:
                found = loan.array
            elif isinstance(found, tuple):
                assert self._context.encoder is not None
                found = self._context.encoder.unpack(found[0], self._dim, self._dtype)
            elif isinstance(found, bytes):
                found = np.frombuffer(found, self._dtype).reshape(-1, 1)
            if isinstance(found, str) and worker.history:
                worker.history.drop(job)
            self._happened.append(make_arrival(job, found))
        elif isinstance(error, self._ray.exceptions.RayTaskError):
            worker.running = None
            if worker.history:
                worker.history.drop(job)
            gone = worker.record.record_failure()
            why = describe_error(error)
            self._happened.append(failed_arrival(job, why, gone=gone))
            if gone:
                self._happened += worker.abandon_jobs(why)
                self._kill(worker, ActorStatus.GONE)
        else:
            why = describe_error(error)
            self._happened += worker.abandon_jobs(why)
            self._restart(job.worker, why)
        self._send_next(worker)

    def _kill_late(self) -> None:
        """Give up workers whose job, or start, is past its deadline."""
        self._while_awake.look()
        for index, worker in enumerate(self._workers):
            job, limit = worker.running, worker.record.timeout
            if job is not None and self._while_awake.after(job.start_time) > limit:
                why = f"no answer within {limit:.3g} s"
                self._happened += worker.abandon_jobs(why)
                self._restart(index, why)
            starting = worker.status == ActorStatus.STARTING
            if starting and time.monotonic() - worker.started_at > self._start_deadline:
                late = f"not ready within {self._start_deadline:.3g} s"
                self._restart(index, f"{late}; a longer start_deadline gives it more time")

    def _left(self, index: int) -> None:
        """Carry out `leave`."""
        worker = self._workers[index]
        if worker.status in (ActorStatus.READY, ActorStatus.STARTING):
            self._happened += worker.abandon_jobs("the worker left")
            self._kill(worker, ActorStatus.LEFT)
            worker.left_at = time.monotonic()

    def _joins(self, index: int) -> None:
        """Carry out `join`."""
        worker = self._workers[index]
        if worker.status in (ActorStatus.LEFT, ActorStatus.GONE):
            worker.record.failures = 0
            self._start(index)
