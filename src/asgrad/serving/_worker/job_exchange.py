"""A worker's side of the protocol: it exchanges its updates for the server's models."""

from __future__ import annotations

import logging
import math
import os
import socket
import time
import zlib
from collections import defaultdict, deque
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING

from asgrad.encoders.payload_encoder import PayloadEncoder, load_payload_kernels
from asgrad.errors import AsgradError, describe_error
from asgrad.serving import messages
from asgrad.serving._worker.pacing import Pacer
from asgrad.serving._worker.worker_endpoint import ClusterConnection, Disconnected, WorkerEndpoint
from asgrad.serving.messages import Assignment
from asgrad.serving.object_store import unmap_object_store
from asgrad.work.local_steps import MAX_WORK

if TYPE_CHECKING:
    from torch import Tensor
    from torch.nn import Module
    from torch.optim import Optimizer

    from asgrad.serving._worker.schedule import FollowingScheduler

_LOG = logging.getLogger("asgrad")
_MAX_REJECTIONS = 3  # consecutive updates with NaN or infinity
_MIN_EXIT_SECONDS = 30.0  # minimum wait of a leaving worker for the answer to its last update


@dataclass(frozen=True)
class JoinOptions:
    """The keyword arguments of `join`."""

    address: str | None
    name: str
    timeout: float
    samples_per_step: int | None
    reseed: bool
    total_steps: int | None = None


class JobExchange:
    """The base class of `Worker`, which holds its connection, its current job and its model.

    Parameters
    ----------
    model, optimizer, options
        See `Worker`.
    """

    def __init__(self, model: Module, optimizer: Sequence[Optimizer], options: JoinOptions):
        from asgrad.serving._worker.batches import DataMonitor
        from asgrad.serving._worker.replica import Replica
        from asgrad.serving._worker.schedule import RateTracker

        self._done = False
        self.index = -1
        self.server_step = 0
        self._has_left = self._is_waiting = False
        self._seed_key = 0
        """The number of this worker's admission, which is unique in the run."""
        self._status = messages.RunStatus()
        self._progress = 0.0
        self._schedulers: list[FollowingScheduler] = []
        self._rates = RateTracker()
        self._pacer = Pacer()
        self._replica = Replica(model, optimizer)
        self._options = options
        self._data = DataMonitor(may_divide=options.reseed)
        self._endpoint: WorkerEndpoint | None = None
        self._queued_jobs: deque[Assignment] = deque()
        """Jobs whose model has not been loaded yet."""
        self._job: Assignment | None = None
        self._steps = self._samples = self._n_rejections = self._n_timeouts = 0
        self._n_unconfirmed = 0
        """Steps of the last update, until the model that contains them is loaded."""
        self._overlapped = 0, 0.0
        """Steps and seconds trained before the current job's model arrived."""
        self._phase_start = 0.0
        """When the current job started. If it is paced or there is none: the last update's time."""
        self._last_duration = 0.0
        self._next_synchronization = 0
        """The step of a timed job at which the worker next waits for the device."""
        self._metrics: dict[str, list[float | Tensor]] = defaultdict(list)

    def _exchange_if_due(self) -> None:
        """Between two steps: handle messages, send the update if the job is over, load a model."""
        assert self._endpoint is not None
        while self._endpoint.has_message and not self._done:
            self._handle(self._endpoint.receive())
        if self._job is None and self._welcome.is_paced:
            self._start_next_job(may_overlap=True)
        if self._job is not None and self._steps and self._is_job_over(self._job):
            self._send_update(self._job)
        if self._job is None:
            self._start_next_job(may_overlap=self._welcome.overlap)

    def _connect(self, cleanup: ExitStack) -> None:
        """Load the server's model, and let `cleanup` leave the run."""
        load_payload_kernels(self._replica.x.dtype.name)
        self._architecture = self._replica.describe()
        self._cluster = ClusterConnection(self._options.address)
        cleanup.callback(self._cluster.close)
        cleanup.push(self._leave)
        self._reconnect()

    def _propose_budget(self, total_steps: int, steps_done: int = 0) -> None:
        """Offer a trainer's length as the run's budget, and wait for the new status of the run."""
        assert self._endpoint is not None
        while not self._done:
            try:
                self._endpoint.send(messages.StepBudget(total_steps, steps_done))
                while not self._done:
                    if isinstance(message := self._endpoint.receive(), messages.RunStatus):
                        self._status = message
                        if message.progress_per_step:  # a resumed server needs it again
                            self._options = replace(self._options, total_steps=total_steps)
                        self._update_progress()
                        return
                    self._handle(message)
            except Disconnected:
                self._reconnect()

    def _update_progress(self) -> None:
        """Add the steps that the server has not counted yet to its progress; step schedulers."""
        n_steps = self._n_unconfirmed + self._overlapped[0] + self._steps
        progress = self._status.progress + n_steps * self._status.progress_per_step
        self._progress = min(1.0, max(self._progress, progress))
        for scheduler in self._schedulers:
            scheduler.advance(self._progress)

    def _observe_rate(self) -> None:
        self._rates.observe(self._replica.optimizers)

    def _add_steps(self, n_steps: int) -> None:
        self._steps += n_steps
        self._samples += n_steps * (self._options.samples_per_step or 0)

    def _reconnect(self) -> None:
        """Connect to the server, retrying until the timeout. Unsent progress is discarded."""
        options, deadline = self._options, time.monotonic() + self._options.timeout
        while True:
            previous = self._endpoint.connection_id if self._endpoint else ""
            if self._endpoint is not None:
                self._endpoint.close("its connection broke")
            self._endpoint = self._cluster.find_server(options.name, options.timeout)
            self._job = None
            self._overlapped = (0, 0.0)
            self._steps = 0
            self._samples = 0
            self._queued_jobs.clear()
            self._data.reset()
            self._pacer = Pacer()
            rank = os.environ.get("ASGRAD_RANK", "")
            name = f"{socket.gethostname()}:{os.getpid()}"
            hello = messages.Hello(
                protocol=messages.PROTOCOL,
                name=name,
                architecture=self._architecture,
                previous_connection=previous,
                n_timeouts=self._n_timeouts,
                rank=int(rank) if rank.isdecimal() else -1,
                total_steps=options.total_steps,
                has_finished=self._is_waiting,
            )
            try:
                self._endpoint.open(hello)
                self._start_next_job(may_overlap=False)
                return
            except Disconnected as error:
                if time.monotonic() > deadline:
                    raise AsgradError(
                        f"join: could not reach the server {options.name!r} within "
                        f"{options.timeout:g} s: {describe_error(error.__cause__ or error)}."
                    ) from error
                time.sleep(0.2)

    def _handle(self, message: object) -> None:
        """Process one message from the server."""
        assert self._endpoint is not None
        replica = self._replica
        if isinstance(message, messages.Rejection):
            if not (message.architecture and replica.drop_extra_parameters(message.architecture)):
                raise AsgradError(f"join: {message.reason}.")
            _LOG.warning(
                "join: the run does not have the optimizer's parameters that are not in the model, "
                "so they are neither shared nor saved"
            )
            self._architecture = replica.describe()
            raise Disconnected
        if isinstance(message, messages.Eviction):
            self._n_timeouts += 1
            raise Disconnected
        if isinstance(message, messages.ModelRequest):
            self._endpoint.send(replica.make_initial_model(), timeout=None)
        elif isinstance(message, messages.Welcome):
            replica.blends_buffers = message.is_paced
            self._welcome = message
            self.index = message.slot
            self._seed_key = message.n_joined
            encoder = self._cluster.ray.cloudpickle.loads(message.encoder)
            self._encoder = PayloadEncoder(
                encoder, replica.x.size, replica.x.dtype.name, message.slot, message.key
            )
        elif isinstance(message, messages.SameData):
            self._data.divide(message.position, message.n_present)
        elif isinstance(message, Assignment):
            self._accept_assignment(message)

    def _accept_assignment(self, assignment: Assignment) -> None:
        """Queue the server's next job, or load the final model. Drop the jobs that it cancels."""
        queued, is_final = self._queued_jobs, assignment.is_final
        self._n_rejections = self._n_rejections + 1 if assignment.was_rejected else 0
        if assignment.was_rejected:
            self._recover_from_nonfinite()
        if is_final or (self._job and self._job.row in assignment.canceled):
            self._job = None
            self._steps = 0
            self._samples = 0
        while queued and (is_final or queued[0].row in assignment.canceled):
            self._replica.load(queued.popleft(), self._welcome.download)  # later models build on it
        if is_final:  # a worker that joins after the end gets the whole model, and no Welcome
            self._replica.load(assignment, self._welcome.download if assignment.differences else "")
            self._done = True
            self.server_step = assignment.step
            self._status = assignment.status
            self._progress = 1.0
        else:
            self._pacer.observe(assignment.status.time, assignment.received_at)
            queued.append(assignment)

    def _recover_from_nonfinite(self) -> None:
        """Reset the optimizer and encoder after a NaN or infinite update; raise on repeats."""
        problem = "the update contained NaN or infinity"
        if self._n_rejections >= _MAX_REJECTIONS:
            raise AsgradError(
                f"join: {problem} {_MAX_REJECTIONS} times in a row. Check this worker's data and "
                "learning rate; the run continues without it."
            )
        _LOG.warning("join: %s and was discarded; continuing from the server's model", problem)
        self._steps = self._samples = 0
        self._encoder.reset()
        for optimizer in self._replica.optimizers:
            optimizer.state.clear()

    def _is_job_over(self, job: Assignment) -> bool:
        """Return True if the job has all its local steps, or no time is left for another."""
        if self._welcome.is_paced and self._steps < MAX_WORK:  # noqa: SIM102
            if time.monotonic() - self._phase_start - self._pacer.cost < self._pacer.shortest_job:
                return False
        if job.seconds <= 0:
            return self._steps >= job.steps
        # Waiting for the device at every step would stall it, so this halves the remaining time.
        is_synchronized = self._steps >= self._next_synchronization
        elapsed = self._measure_phase() if is_synchronized else time.monotonic() - self._phase_start
        if is_synchronized and elapsed > 0:
            remaining = self._steps * (job.seconds / elapsed - 1)
            self._next_synchronization = self._steps + int(min(remaining / 2, self._steps))
        return self._steps >= MAX_WORK or elapsed + elapsed / self._steps > job.seconds

    def _measure_phase(self) -> float:
        """Return the seconds since the phase started, after the device has run its queued work."""
        self._replica.synchronize()
        return time.monotonic() - self._phase_start

    def _send_update(self, job: Assignment, is_last: bool = False) -> None:
        """Encode the model's change during `job` (the pseudo-gradient) and start uploading it."""
        assert self._endpoint is not None
        replica, seconds = self._replica, self._measure_phase()
        finish, status = self._phase_start + seconds, job.status
        factor = status.share * self._rates.top_up(status.decay, replica.optimizers)
        add = partial(replica.add_pseudo_gradient, factor=factor, remember=self._welcome.overlap)
        payload = self._encoder.encode(add, job.draw)
        checksum = zlib.crc32(replica.x.data) if self._welcome.wants_checksum else 0
        metrics = {name: math.fsum(map(float, v)) / len(v) for name, v in self._metrics.items()}
        update = messages.Update(
            row=job.row,
            payload=payload,
            checksum=checksum,
            buffers=replica.read_changed_buffers(is_last),
            steps=self._steps,
            samples=self._samples,
            seconds=seconds,
            overlapped_steps=self._overlapped[0],
            overlapped_seconds=self._overlapped[1],
            metrics=metrics,
        )
        if self._welcome.is_paced:  # the job started when its model had arrived
            trained = max(seconds - self._pacer.cost, 0.0)
            own = min(max(finish - job.received_at - self._pacer.cost, 0.0), trained)
            update = update._replace(
                steps=min(self._steps, MAX_WORK), seconds=own, overlapped_seconds=trained - own,
                finish_time=finish - self._pacer.offset,
            )  # fmt: skip
        self._endpoint.send(update)
        unmap_object_store(replica.x.nbytes)
        self._metrics.clear()
        self._n_unconfirmed = self._overlapped[0] + self._steps
        self._overlapped = (0, 0.0)
        self._job = None
        self._steps = 0
        self._samples = 0
        self._phase_start = time.monotonic()
        self._last_duration = seconds
        self._pacer.cost += self._phase_start - finish
        self._pacer.end_exchange()

    def _start_next_job(self, may_overlap: bool) -> None:
        """Wait for the next job and load its model.

        With `may_overlap`, return at once if no job has arrived, so that training continues. Unless
        jobs are paced, this is allowed for at most the duration of the previous job.
        """
        assert self._endpoint is not None
        if may_overlap and not self._queued_jobs:
            elapsed = time.monotonic() - self._phase_start if self._steps else 0.0
            if self._steps < MAX_WORK if self._welcome.is_paced else elapsed < self._last_duration:
                return
        overlapped_seconds = self._measure_phase() if self._steps else 0.0
        while not self._done and (
            self._is_waiting or not self._queued_jobs or self._endpoint.has_message
        ):
            self._handle(self._endpoint.receive())
        if self._done:
            return
        job, began = self._queued_jobs.popleft(), time.monotonic()
        self._replica.load(job, self._welcome.download, keep_progress=self._steps > 0)
        self._job = job = job._replace(model=None, differences=[])  # release Ray's copies
        unmap_object_store(self._replica.x.nbytes)
        self.server_step = job.step
        self._status = job.status
        self._n_unconfirmed = self._next_synchronization = 0
        if not self._welcome.is_paced:
            self._endpoint.send(messages.Started(job.row))
            self._overlapped = (self._steps, overlapped_seconds)
            self._steps = 0
        if not self._steps:
            self._phase_start = time.monotonic()
        else:
            self._pacer.cost += time.monotonic() - began
        if self._welcome.is_paced and job.seconds > 0:  # count from the last update
            deadline = job.status.time + job.seconds + self._pacer.offset
            self._job = job._replace(seconds=max(deadline - self._phase_start, 1e-9))
        self._update_progress()

    def _exchange_last_update(self) -> None:
        """Send the last update and wait for the next model; raise `Disconnected` on a timeout."""
        assert self._endpoint is not None
        round_seconds = max(self._last_duration, self._job.seconds if self._job else 0.0)
        deadline = time.monotonic() + max(_MIN_EXIT_SECONDS, 3 * round_seconds)
        for _ in range(2):  # with overlap, an earlier update may still be in transit
            if self._job is not None and (self._steps or self._overlapped[0]):
                self._steps = max(self._steps, 1)
                self._send_update(self._job, is_last=True)
            while not (self._job or self._queued_jobs or self._done):
                if (message := self._endpoint.receive(max(deadline - time.monotonic(), 0))) is None:
                    raise Disconnected
                self._handle(message)
            if self._job is None:
                self._start_next_job(may_overlap=False)

    def _leave(self, kind: object, error: BaseException | None, traceback: object) -> None:
        """Close the connection to the server, and report the error that ended the loop, if any."""
        if self._endpoint is not None:
            self._endpoint.close("" if error is None else describe_error(error))
        self._has_left = True
