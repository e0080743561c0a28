"""`join`, which connects the user's own training loop to a server."""

from __future__ import annotations

import logging
import math
import os
import socket
import time
import zlib
from collections import defaultdict, deque
from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from types import TracebackType
from typing import Any, Self

import numpy as np

from asgrad.encoders.payload_encoder import PayloadEncoder
from asgrad.errors import (
    ArgumentTypeError,
    AsgradError,
    as_number,
    check_flag,
    check_integer,
    check_positive,
    describe_error,
    short_repr,
)
from asgrad.serving import messages
from asgrad.serving.messages import Assignment
from asgrad.serving.object_store import unmap_object_store
from asgrad.serving.worker_endpoint import ClusterConnection, Disconnected, WorkerEndpoint
from asgrad.work.local_steps import MAX_WORK

_LOG = logging.getLogger("asgrad")
_MAX_REJECTIONS = 3  # consecutive updates with NaN or infinity
_MIN_EXIT_SECONDS = 30.0  # minimum wait of a leaving worker for the answer to its last update


def join(
    model: Any,
    optimizer: Any = None,
    *,
    address: str | None = None,
    name: str | None = None,
    timeout: float = 600.0,
    samples_per_step: int | None = None,
    reseed: bool = True,
) -> Worker:
    """Make a PyTorch training loop one of several workers that train one model together.

    Use the result as a context manager around the loop. Entering it loads the server's model, or
    supplies it if this is the first worker. From then on, `optimizer.step()` periodically sends the
    change in the trainable parameters to the server and loads the new shared model. The optimizer's
    state stays on the worker. If the server dies, the worker waits for it to be resumed.

    Parameters
    ----------
    model : torch.nn.Module
        The model, on any device. Frozen parameters are not sent and must be equal on all workers.
    optimizer : torch.optim.Optimizer, optional
        The loop's optimizer. Without it, call `Worker.step` after each update of the model.
    address : str, optional
        The Ray cluster: HOST:PORT on one of its nodes, or ray://HOST:PORT elsewhere. Default: the
        variable RAY_ADDRESS, which `asgrad launch` sets, or else the Ray node on this machine.
    name : str, optional
        The server's name, if the cluster has several. Default: the variable ASGRAD_NAME, or
        "asgrad".
    timeout : float > 0, default 600.0
        Seconds to wait for a server that is not running. A loop that takes no step for this long
        is removed from the run, and joins again when it continues.
    samples_per_step : int >= 0, optional
        Samples in one optimizer step. By default, the first dimension of the model's first input is
        summed over the forward passes in training mode. With 0, use `Worker.add_samples`.
    reseed : bool, default True
        Give PyTorch's global generator a seed that differs between workers. Otherwise copies of a
        script with a fixed seed would all draw the same batches.

    Returns
    -------
    Worker

    Raises
    ------
    AsgradError
        If there is no server, the model differs from the run's, or three updates in a row contain
        NaN or infinity.

    Examples
    --------
    >>> with ag.join(model, optimizer) as worker:  # doctest: +SKIP
    ...     for inputs, targets in loader:
    ...         optimizer.zero_grad()
    ...         loss_fn(model(inputs), targets).backward()
    ...         optimizer.step()
    ...         if worker.done:
    ...             break
    """
    if optimizer is not None:
        while hasattr(optimizer, "optimizer"):  # the wrappers of Accelerate and Lightning
            optimizer = optimizer.optimizer
        if not hasattr(optimizer, "register_step_post_hook"):
            raise ArgumentTypeError(
                f"join: optimizer must be a torch.optim.Optimizer, got {short_repr(optimizer)}."
            )
    if samples_per_step is not None:
        check_integer("join", "samples_per_step", samples_per_step, minimum=0)
    check_flag("join", "reseed", reseed)
    name = messages.resolve_server_name(name)
    timeout = check_positive("join", "timeout", timeout)
    return Worker(model, optimizer, _Options(address, name, timeout, samples_per_step, reseed))


@dataclass(frozen=True)
class _Options:
    """The keyword arguments of `join`."""

    address: str | None
    name: str
    timeout: float
    samples_per_step: int | None
    reseed: bool


class Worker:
    """A training loop's membership in a run. Create it with `join`.

    When the `with` block ends normally, the remaining progress is sent, and the model is set to the
    server's newest one.

    Parameters
    ----------
    model, optimizer
        See `join`.
    options
        The validated keyword arguments of `join`.

    Attributes
    ----------
    done : bool
        Whether the run has reached its limit. The model is then the final one.
    index : int
        The worker's index, from 0. It is unique among the present workers, and may change after a
        reconnection.
    server_step : int
        The number of server steps in the model that was last loaded.
    """

    def __init__(self, model: Any, optimizer: Any, options: _Options):
        from asgrad.serving.replica import Replica

        self.done, self.index, self.server_step = False, -1, 0
        self._replica, self._optimizer, self._options = Replica(model), optimizer, options
        self._model, self._cleanup = model, ExitStack()
        self._endpoint: WorkerEndpoint | None = None
        self._queued_jobs: deque[Assignment] = deque()
        """Jobs whose model has not been loaded yet."""
        self._job: Assignment | None = None
        self._steps = self._samples = self._n_rejections = self._n_timeouts = 0
        self._overlapped = 0, 0.0
        """Steps and seconds trained before the current job's model arrived."""
        self._phase_start = 0.0
        """When the current job started, or when the last update was sent if there is no job."""
        self._last_duration = 0.0
        self._metrics: dict[str, list[Any]] = defaultdict(list)

    def __enter__(self) -> Self:
        """Connect to the server and load its model."""
        from asgrad.elastic.hooks import Hook  # keeps this worker out of copies of the model

        if self._endpoint is not None:
            raise AsgradError("join: a worker can be entered only once; call join again.")
        with ExitStack() as cleanup:
            self._architecture = self._replica.describe()
            self._cluster = ClusterConnection(self._options.address)
            cleanup.callback(self._cluster.close)
            cleanup.push(self._leave)
            self._reconnect()
            if self._options.reseed and not self.done:
                _reseed(self._welcome.n_joined)
            if self._optimizer is not None:
                hook = self._optimizer.register_step_post_hook(lambda *_: self.step())
                cleanup.callback(hook.remove)
            if self._options.samples_per_step is None:
                counter = Hook(self._count_samples)
                hook = self._model.register_forward_pre_hook(counter, with_kwargs=True)
                cleanup.callback(hook.remove)
            self._cleanup = cleanup.pop_all()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        """Send the remaining progress unless the loop raised, and leave the run."""
        try:
            if error is None:
                self._finish()
        finally:
            self._cleanup.__exit__(kind, error, traceback)

    def step(self) -> None:
        """Count one update of the model, and synchronize with the server if that is due.

        The optimizer given to `join` calls this by itself.
        """
        if self._endpoint is None:
            raise AsgradError("join: step() must be called inside `with ag.join(...) as worker`.")
        if self.done:
            return
        self._steps += 1
        self._samples += self._options.samples_per_step or 0
        try:
            while self._endpoint.has_message and not self.done:
                self._handle(self._endpoint.receive())
            if self._job is not None and self._is_job_over(self._job):
                self._send_update(self._job)
            if self._job is None:
                self._start_next_job(may_overlap=self._welcome.overlap)
        except Disconnected:
            _LOG.warning("join: lost the connection to the server; reconnecting")
            self._reconnect()

    def add_samples(self, n_samples: int) -> None:
        """Count training samples, for the statistics and for weighting updates by samples.

        Parameters
        ----------
        n_samples : int
            The size of a batch.
        """
        self._samples += n_samples

    def log(self, **metrics: Any) -> None:
        """Record metrics, as in ``worker.log(loss=loss)``.

        The run stores the mean of each metric per server step. Tensors are read only when an update
        is sent, so logging does not wait for a GPU.

        Parameters
        ----------
        **metrics : float or torch.Tensor
            Scalars by name.
        """
        for name, value in () if self.done else metrics.items():
            if hasattr(value, "detach") and value.numel() == 1:
                self._metrics[name].append(value.detach())
            else:
                self._metrics[name].append(as_number("log", name, value))

    def _count_samples(self, module: Any, arguments: tuple, keywords: Mapping[str, Any]) -> None:
        """Count the samples of a forward pass in training mode (a forward pre-hook)."""
        import torch

        if module.training and torch.is_grad_enabled() and not torch.compiler.is_compiling():
            self.add_samples(find_batch_size([arguments, keywords]))

    def _reconnect(self) -> None:
        """Connect to the server, retrying until the timeout. Unsent progress is discarded."""
        options, deadline = self._options, time.monotonic() + self._options.timeout
        while True:
            previous = self._endpoint.connection_id if self._endpoint else ""
            if self._endpoint is not None:
                self._endpoint.close("its connection broke")
            self._endpoint = self._cluster.find_server(options.name, options.timeout)
            self._job, self._overlapped, self._steps, self._samples = None, (0, 0.0), 0, 0
            self._queued_jobs.clear()
            name = f"{socket.gethostname()}:{os.getpid()}"
            hello = messages.Hello(
                messages.PROTOCOL, name, self._architecture, previous, self._n_timeouts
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
            raise AsgradError(f"join: {message.reason}.")
        if isinstance(message, messages.Eviction):
            self._n_timeouts += 1
            raise Disconnected
        if isinstance(message, messages.ModelRequest):
            self._endpoint.send(replica.make_initial_model(), timeout=None)
        elif isinstance(message, messages.Welcome):
            self._welcome, self.index = message, message.slot
            encoder = self._cluster.ray.cloudpickle.loads(message.encoder)
            self._encoder = PayloadEncoder(
                encoder, replica.x.size, replica.x.dtype.name, message.slot, message.key
            )
        elif isinstance(message, Assignment):
            self._accept_assignment(message)

    def _accept_assignment(self, assignment: Assignment) -> None:
        """Queue the server's next job, or load the final model. Drop the jobs that it cancels."""
        queued, is_final = self._queued_jobs, assignment.is_final
        self._n_rejections = self._n_rejections + 1 if assignment.was_rejected else 0
        if assignment.was_rejected:
            self._recover_from_nonfinite()
        if is_final or (self._job and self._job.row in assignment.canceled):
            self._job, self._steps, self._samples = None, 0, 0
        while queued and (is_final or queued[0].row in assignment.canceled):
            self._replica.load(queued.popleft(), self._welcome.download)  # later models build on it
        if is_final:  # a worker that joins after the end gets the whole model, and no Welcome
            self._replica.load(assignment, self._welcome.download if assignment.differences else "")
            self.done, self.server_step = True, assignment.step
        else:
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
        if self._optimizer is not None:
            self._optimizer.state.clear()

    def _is_job_over(self, job: Assignment) -> bool:
        """Return True if the job has all its local steps, or no time is left for another."""
        if job.seconds <= 0:
            return self._steps >= job.steps
        elapsed = time.monotonic() - self._phase_start
        return self._steps >= MAX_WORK or elapsed + elapsed / self._steps > job.seconds

    def _send_update(self, job: Assignment) -> None:
        """Encode the model's change during `job` (the pseudo-gradient) and start uploading it."""
        assert self._endpoint is not None
        replica, seconds = self._replica, time.monotonic() - self._phase_start
        payload = self._encoder.encode(replica.add_pseudo_gradient, job.draw)
        checksum = zlib.crc32(replica.x.data) if self._welcome.wants_checksum else 0
        metrics = {name: math.fsum(map(float, v)) / len(v) for name, v in self._metrics.items()}
        update = messages.Update(
            job.row, payload, checksum, replica.read_changed_buffers(), self._steps, self._samples,
            seconds, *self._overlapped, metrics,
        )  # fmt: skip
        self._endpoint.send(update)
        unmap_object_store(replica.x.nbytes)
        if self._welcome.overlap:
            replica.mark_sent()
        self._metrics.clear()
        self._job, self._steps, self._samples = None, 0, 0
        self._phase_start, self._last_duration = time.monotonic(), seconds

    def _start_next_job(self, may_overlap: bool) -> None:
        """Wait for the next job and load its model.

        With `may_overlap`, return at once if no job has arrived, so that training continues. This
        is allowed for at most the duration of the previous job.
        """
        assert self._endpoint is not None
        overlapped_seconds = time.monotonic() - self._phase_start if self._steps else 0.0
        if may_overlap and not self._queued_jobs and overlapped_seconds < self._last_duration:
            return
        while not (self._queued_jobs or self.done):
            self._handle(self._endpoint.receive())
        if not self.done:
            self._job = job = self._queued_jobs.popleft()
            self._replica.load(job, self._welcome.download, keep_progress=self._steps > 0)
            self._job = job._replace(model=None, differences=[])  # release Ray's copies
            unmap_object_store(self._replica.x.nbytes)
            self._endpoint.send(messages.Started(job.row))
            self.server_step, self._overlapped = job.step, (self._steps, overlapped_seconds)
            self._steps, self._phase_start = 0, time.monotonic()

    def _finish(self) -> None:
        """Send the steps taken since the last update, and load the model that contains them."""
        try:
            self._exchange_last_update()
        except Disconnected:
            _LOG.warning(
                "join: the server did not answer the last update, so it may be missing from the "
                "run. The model keeps this worker's own progress."
            )
        else:
            self._replica.restore()

    def _exchange_last_update(self) -> None:
        """Send the last update and wait for the next model; raise `Disconnected` on a timeout."""
        assert self._endpoint is not None
        round_seconds = max(self._last_duration, self._job.seconds if self._job else 0.0)
        deadline = time.monotonic() + max(_MIN_EXIT_SECONDS, 3 * round_seconds)
        for _ in range(2):  # with overlap, an earlier update may still be in transit
            if self._job is not None and (self._steps or self._overlapped[0]):
                self._steps = max(self._steps, 1)
                self._send_update(self._job)
            while not (self._job or self._queued_jobs or self.done):
                if (message := self._endpoint.receive(max(deadline - time.monotonic(), 0))) is None:
                    raise Disconnected
                self._handle(message)
            if self._job is None:
                self._start_next_job(may_overlap=False)

    def _leave(self, kind: object, error: BaseException | None, traceback: object) -> None:
        """Close the connection to the server, and report the error that ended the loop, if any."""
        if self._endpoint is not None:
            self._endpoint.close("" if error is None else describe_error(error))
        self.done = True


def find_batch_size(inputs: Any) -> int:
    """Return the batch size: the first dimension of the first tensor in `inputs`, or 0."""
    if isinstance(inputs, Mapping):
        inputs = list(inputs.values())
    if isinstance(inputs, list | tuple):
        return next(filter(None, map(find_batch_size, inputs)), 0)
    return inputs.shape[0] if getattr(inputs, "ndim", 0) else 0


def _reseed(n_joined: int) -> None:
    """Reseed PyTorch from its current seed and `n_joined`, which is unique to each admission."""
    import torch

    sequence = np.random.SeedSequence([torch.initial_seed(), n_joined])
    torch.manual_seed(int(sequence.generate_state(1)[0]))
