"""The worker backend of a served run: it turns the workers' messages into events of `train`."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any, cast

import numpy as np

from asgrad._runs.served_folder import WorkerStatistics
from asgrad.encoders.payload_encoder import decode_payload
from asgrad.errors import describe_error, pluralize
from asgrad.kernels.vectors import is_finite
from asgrad.problems.deltas import DeltaWriter
from asgrad.problems.served import Served
from asgrad.serving import messages
from asgrad.serving.downloads import Downloads
from asgrad.serving.members import Member, Members
from asgrad.serving.object_store import unmap_object_store
from asgrad.trace import JobStatus
from asgrad.training.workers.base import (
    NOT_FINITE,
    POLL_INTERVAL,
    Arrival,
    Job,
    Joined,
    Left,
    RunContext,
    ServerModel,
    Session,
    TraceFields,
    Workers,
    failed_arrival,
    make_arrival,
)

LEFT = "left"
"""The reason for which a job is lost if its worker's loop has ended normally."""
_TICK_SECONDS = 1.0


@dataclass(eq=False, kw_only=True)
class ServedWorkers(Workers):
    """The backend that `serve` passes to `train`."""

    members: Members
    open_membership: bool
    expected_workers: int | None
    download: str
    """Wire format of model differences, or ""."""
    overlap: bool
    make_payload_writer: Callable[[bool], DeltaWriter | None]
    """Takes whether the run is resumed."""
    may_join: Callable[[ServedSession], bool]
    on_tick: Callable[[ServedSession], None]
    """Called about once per second."""
    on_metrics: Callable[[int, Mapping[str, float]], None]
    """Called with a job's row and the metrics that its worker logged."""

    reads_current_model = True

    @property
    def times_label(self) -> str:
        """Label of the worker times in the trace header."""
        return "measured:served"

    def open(self, context: RunContext) -> ServedSession:
        """Return the session of the run described by `context`."""
        return ServedSession(self, context)


class ServedSession(Session):
    """The workers of one served run. Only the thread that runs `train` uses it."""

    sends = True

    def __init__(self, options: ServedWorkers, context: RunContext):
        self._options, self._context, self.clock = options, context, context.clock
        self.members, self._channel = options.members, options.members.channel
        self._problem = cast(Served, context.problem)
        self._model_bytes = context.problem.dim * np.dtype(context.dtype).itemsize
        self._downloads = Downloads(self._channel)
        self._updater = cast(ServerModel, context.updater)
        self._updater.on_step = self._on_step
        self._events: list[Arrival | Joined | Left] = []
        self._next_tick = 0.0
        self.loss = math.nan
        """The loss that a worker logged most recently."""
        state = cast("Mapping[str, Any]", context.saved_state or {})
        self._nodes: list[list[Any]] = list(state.get("nodes", []))
        self._averaged: set[str] = set()
        """Names of the buffers that workers change."""
        self._payloads = None
        if state.get("payloads", True):
            self._payloads = options.make_payload_writer(context.resumed)
        if context.resumed:
            self._restore(state)
        else:
            self._admit()
            self._events.clear()  # joining before the start is not an event

    @property
    def n_steps(self) -> int:
        """Number of server steps taken."""
        return self._updater.n_steps

    def submit(self, job: Job, x: np.ndarray) -> bool:
        """Send `job` with the model `x`. Return False if its slot is empty."""
        member = self.members.by_slot.get(job.worker)
        if member is None:
            return False
        canceled = tuple(row for row, old in member.jobs.items() if not _is_open(old))
        for row in canceled:
            del member.jobs[row]
        member.jobs[job.row] = job
        if member.delivered and member.delivered.fate == JobStatus.DROPPED:
            member.n_dropped += 1
            if member.n_dropped.bit_count() == 1:  # 1, 2, 4, ...
                self.members.log(
                    f"worker {member.slot}: {pluralize(member.n_dropped, 'update')} came too late "
                    "and went unused; lengthen the rounds or raise max_delay"
                )
        member.delivered = None
        self.members.statistics[member.slot].state = "training"
        assignment = self._make_assignment(member, job.read_step, x)._replace(
            row=job.row, draw=job.draw, steps=job.work, seconds=job.seconds, canceled=canceled
        )
        self._channel.post(member.token, assignment)
        return True

    def wait(self, until: float) -> Sequence[Arrival | Joined | Left]:
        """Return the next event. One at a time, because a decoded update is as large as a model."""
        deadline = time.monotonic() + min(max(until - self.clock(), 0.0), POLL_INTERVAL)
        while not self._events:
            if time.monotonic() >= self._next_tick:
                self._tick()
            self._admit()
            if self._events:
                break
            received = self._channel.receive(max(deadline - time.monotonic(), 0.0))
            if received is None:
                return []
            self._handle(*received)
        return [self._events.pop(0)]

    def may_join(self) -> bool:
        """Return True while the run should wait for workers."""
        return bool(self._events or self.members.by_token) or self._options.may_join(self)

    def is_away(self, worker: int) -> bool:
        """Return True if nobody holds the slot `worker`."""
        return worker not in self.members.by_slot

    def state(self) -> dict[str, Any]:
        """Return the state for a checkpoint, after writing the payloads that it refers to."""
        if self._payloads:
            self._payloads.flush()
        return {
            "nodes": list(self._nodes),
            "payloads": bool(self._payloads and self._payloads.is_complete),
            "statistics": [asdict(statistics) for statistics in self.members.statistics],
            "buffers": {name: self._problem.beside[name].tolist() for name in self._averaged},
        }

    def trace_fields(self) -> TraceFields:
        """Return the trace header fields of a served run."""
        kept = "stored" if self._payloads and self._payloads.is_complete else "not kept"
        return {"quantity": "delta", "gradients": kept, "nodes": self._nodes}

    def close(self) -> None:
        """Stop recording. The workers stay connected until `send_final_model`."""
        if self._payloads:
            self._payloads.close()
        self._updater.on_step = None
        self._updater = self._context = cast(Any, None)  # they hold the server's arrays

    def send_final_model(
        self, step: int, x: np.ndarray, expects_workers: Callable[[], bool] = lambda: False
    ) -> None:
        """Tell all workers that the run is over, and wait until they have the model or are dead.

        Workers that arrive late get the same answer, for as long as `expects_workers` is true.
        """
        members, informed = self.members, set()
        while members.by_token or expects_workers():
            for member in members.by_token.values():
                if member.token not in informed:
                    informed.add(member.token)
                    self._channel.post(member.token, self._make_assignment(member, step, x))
            if received := self._channel.receive(POLL_INTERVAL):
                token, message, _ = received
                if isinstance(message, messages.Hello):
                    members.greet(token, message)
                elif isinstance(message, messages.Goodbye) and token in members.by_token:
                    members.remove(members.by_token[token], "finished", quietly=True)
            for member in members.find_silent():
                members.remove(member, "was lost")

    def _restore(self, state: Mapping[str, Any]) -> None:
        """Restore a checkpoint's state. Its workers are gone until they have reconnected."""
        self.members.statistics = [
            WorkerStatistics(**{**fields, "state": "disconnected"})
            for fields in state["statistics"]
        ]
        self._events += map(Left, range(len(self.members.statistics)))
        self._averaged = set(state["buffers"])
        buffers = self._problem.beside
        self._problem.beside = buffers | {
            name: np.array(values, buffers[name].dtype) for name, values in state["buffers"].items()
        }

    def _tick(self) -> None:
        """Remove the workers that are silent, and report progress."""
        self._next_tick = time.monotonic() + _TICK_SECONDS
        for member in self.members.find_silent():
            self._remove(member, "was lost", f"no heartbeat for {member.timeout:g} s")
        self._options.on_tick(self)

    def _admit(self) -> None:
        """Give free slots to the workers that are waiting."""
        context, options = self._context, self._options
        for member in self.members.admit(self._problem.n_workers):
            welcome = messages.Welcome(
                member.slot, len(self._nodes), self._channel.serialize(context.encoder),
                context.key, options.download, options.overlap, self._payloads is not None,
            )  # fmt: skip
            self._channel.post(member.token, welcome)
            self._nodes.append([member.slot, member.name, self.clock()])
            self._events.append(Joined(member.slot))

    def _remove(self, member: Member, state: str, reason: str = "") -> None:
        """Free a worker's slot and report its jobs as lost."""
        self.members.remove(member, state, reason)
        jobs = [job for job in member.jobs.values() if _is_open(job)]
        self._events += [failed_arrival(job, reason or state, gone=True) for job in jobs]
        if member.slot >= 0 and not jobs:
            self._events.append(Left(member.slot))

    def _handle(self, token: str, message: object, received: float) -> None:
        """Process a message that was `received` at that `time.monotonic`."""
        members = self.members
        member, now = members.by_token.get(token), self.clock() - (time.monotonic() - received)
        if isinstance(message, messages.Hello):
            if previous := members.by_token.get(message.previous):
                self._remove(previous, "disconnected")
            members.greet(token, message)
        elif member is None:
            members.dismiss_stranger(token, message)
        elif isinstance(message, messages.Goodbye):
            self._remove(member, "failed" if message.reason else LEFT, message.reason)
        elif isinstance(message, messages.Started) and (job := member.jobs.get(message.row)):
            job.start_time = max(now, job.assign_time)
        elif isinstance(message, messages.Update):
            job = member.jobs.pop(message.row, None)
            if job is not None and _is_open(job):
                self._events.append(self._read_update(member, job, message, now))

    def _read_update(
        self, member: Member, job: Job, update: messages.Update, now: float
    ) -> Arrival:
        """Return the arrival of an update, and record its times, payload and statistics."""
        latest_start = max(now - update.seconds, job.assign_time)
        job.start_time = float(np.fmin(job.start_time, latest_start))
        job.finish_time = min(job.start_time + update.seconds, max(now, job.start_time))
        statistics = self.members.statistics[member.slot]
        statistics.state = "waiting"
        unmap_object_store(self._model_bytes)
        delta = self._decode(update)
        if isinstance(delta, str):
            member.was_rejected = member.needs_buffers = True
            statistics.n_rejected += 1
            self.members.log(f"worker {member.slot}: update discarded: {delta}")
            return make_arrival(job, delta)
        assert update.payload is not None
        job.work, job.samples = update.steps, update.samples
        if self._payloads:
            self._payloads.add_payload(job.worker, job.draw, update.checksum, update.payload)
        member.buffers, member.delivered = update.buffers, job
        seconds = update.seconds + update.overlapped_seconds
        statistics.n_updates += 1
        statistics.steps += update.steps + update.overlapped_steps
        statistics.samples += update.samples
        statistics.samples_per_second = update.samples / seconds if seconds else 0.0
        statistics.overlapped_seconds += update.overlapped_seconds
        statistics.staleness = self.n_steps - job.read_step
        statistics.bytes_up += update.payload.nbytes + _count_bytes(update.buffers)
        self.loss = update.metrics.get("loss", self.loss)
        self._options.on_metrics(job.row, update.metrics)
        return Arrival(job, delta)

    def _decode(self, update: messages.Update) -> np.ndarray | str:
        """Return the pseudo-gradient of an update, or the reason why it must be discarded."""
        context, known = self._context, self._problem.beside
        if update.payload is None:
            return NOT_FINITE
        try:
            delta = decode_payload(
                context.encoder, update.payload, self._problem.dim, context.dtype
            )
            for name, array in update.buffers.items():
                if not (np.isfinite(array) | (array == known[name])).all():
                    return f"the buffer {name!r} contains NaN or infinity"
        except Exception as error:  # one broken worker must not end the run
            return f"it cannot be decoded: {describe_error(error)}"
        return delta if is_finite(delta) else NOT_FINITE

    def _on_step(self) -> None:
        """Publish the step's difference, and average the latest buffers of the present workers."""
        present = list(self.members.by_slot.values())
        oldest = min((m.version for m in present if m.version >= 0), default=self.n_steps)
        self._downloads.record_step(
            self._updater.download_payload, self.n_steps - oldest, self._model_bytes
        )
        means = {
            name: np.mean([m.buffers[name] for m in present if name in m.buffers], axis=0)
            for name in {name for member in present for name in member.buffers}
        }
        self._averaged |= means.keys()
        self._problem.beside = self._problem.beside | {n: np.asarray(a) for n, a in means.items()}

    def _make_assignment(self, member: Member, step: int, x: np.ndarray) -> messages.Assignment:
        """Return the message that brings a worker to the model `x` of `step`."""
        model, differences, n_bytes = self._downloads.select(member.version, step, x)
        buffers = {
            name: array
            for name, array in self._problem.beside.items()
            if name in self._averaged or (member.needs_buffers and array.dtype.kind == "f")
        }
        assignment = messages.Assignment(
            model, differences, buffers, step, was_rejected=member.was_rejected
        )
        member.version, member.needs_buffers, member.was_rejected = step, False, False
        if member.slot >= 0:
            self.members.statistics[member.slot].bytes_down += n_bytes + _count_bytes(buffers)
        return assignment


def _is_open(job: Job) -> bool:
    """Return True if the server still expects the result of a job."""
    return job.fate == JobStatus.IN_FLIGHT and math.isnan(job.arrival_time)


def _count_bytes(arrays: messages.Arrays) -> int:
    """Return the total size of some arrays."""
    return sum(array.nbytes for array in arrays.values())
