"""Parsing, weighting and storing client replies, in the thread that received them."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from numba import from_dtype

from asgrad.errors import AsgradError, describe_error
from asgrad.kernels import KernelPointer
from asgrad.methods.parts.encoders.base import encoder_type
from asgrad.methods.parts.encoders.error_feedback import encode_job
from asgrad.problems.recorded_updates import DeltaWriter
from asgrad.problems.remote_model import Remote
from asgrad.serving.flower.messages import MessageCodec, read_train_time
from asgrad.serving.flower.running_statistics import is_negative
from asgrad.serving.flower.sync_round import SyncRound, mean_count
from asgrad.training.workers.base import NOT_FINITE, Job, RunContext, Stopwatch

if TYPE_CHECKING:
    from flwr.app import Message

CLIENT_APP_ERROR = 2
"""Flower's error code for an exception in the ClientApp."""

Encode = Callable[[np.ndarray, Job], np.ndarray]
"""Encodes a delta of shape (dim, 1) as the job's worker would have."""


class ClientUpdate(NamedTuple):
    """The result of a successful job."""

    delta: np.ndarray
    """Weighted x_read − x_returned, a float array of shape (dim, 1)."""
    metrics: dict[str, Any]
    x: np.ndarray
    """The model x_read."""
    n_examples: float
    mean_count: float
    """The weight is `n_examples` divided by this."""


class ReplyFailure(NamedTuple):
    """The reason why a message produced no result."""

    reason: str
    code: int = 0
    """Flower's error code, or 0 if the error is not from Flower."""


class ReplyReader:
    """Converts replies to client updates. This is expensive for large models.

    Parameters
    ----------
    problem : Remote
        Converts between flat models and named arrays.
    codec : MessageCodec
        Parses the replies.
    clock : Stopwatch
        The clock of the run.
    encode : callable or None
        The result of `make_encode_fn`.
    n_examples : list of float
        Each worker's most recently reported example count, or NaN if unknown.
    deltas : DeltaWriter or None
        Stores the updates for replay.
    sync_round : SyncRound or None
        The current round, if each step is the plain mean of one update per worker.
    variances : list of str
        The arrays that may be variances. One is removed when a client returns it negative.
    """

    def __init__(
        self,
        problem: Remote,
        codec: MessageCodec,
        clock: Stopwatch,
        encode: Encode | None,
        n_examples: list[float],
        deltas: DeltaWriter | None,
        sync_round: SyncRound | None,
        variances: list[str],
    ):
        self.sync_round = sync_round
        self.variances = variances
        self.n_examples = n_examples
        self.deltas = deltas
        self._problem = problem
        self._codec = codec
        self._clock = clock
        self._encode = encode
        self._initial = problem.buffer_values
        self._n_mixed = 0
        self._mix_lock = threading.Lock()
        self._nodes: dict[int | None, _NodeTiming] = {}

    @property
    def has_all_deltas(self) -> bool:
        """True if every update so far has been stored."""
        return self.deltas is not None and self.deltas.is_complete

    def record_query(self, node: int | None, sent: float, reply: Message) -> None:
        """Record a node's clock offset and example count from its `reply` to the partition query.

        `sent` is the `time.time` at which the query was sent.
        """
        self._get_timing(node).reply_age(sent, reply.metadata.created_at, time.time())
        self._get_timing(node).n_examples = self._codec.read_n_examples(reply)

    def bind_worker(self, worker: int, node: int | None) -> None:
        """Use the example count of `node` for `worker`, if the node has reported one."""
        if (n_examples := self._get_timing(node).n_examples) >= 0:
            self.n_examples[worker] = n_examples

    def record_times(self, job: Job, node: int | None, reply: Message | str) -> None:
        """Set the start and finish times of `job` from the `reply` of `node`.

        On entry, `job.start_time` is the time at which the message was sent.
        """
        failure = read_failure(reply)
        if isinstance(reply, str) or (failure and failure.code != CLIENT_APP_ERROR):
            return  # the job did not run, or its timing is unknown
        now, wall_time = self._clock(), time.time()
        sent = wall_time - (now - job.start_time)
        age = self._get_timing(node).reply_age(sent, reply.metadata.created_at, wall_time)
        finish_time = max(now - age, job.start_time)
        job.start_time = self._get_timing(node).estimate_start(
            job.start_time, finish_time, read_train_time(reply)
        )
        job.finish_time = finish_time

    def read(self, job: Job, x: np.ndarray, reply: Message | str) -> ClientUpdate | ReplyFailure:
        """Return the update in `reply` for a `job` that read the model `x`, or the failure."""
        if failure := read_failure(reply):
            return failure
        try:
            arrays, n_examples, metrics = self._codec.read(reply)
            with np.errstate(all="ignore"):
                delta = self._problem.compute_update(x[:, 0], arrays).reshape(-1, 1)
        except Exception as error:  # a client may send anything
            reason = str(error) if isinstance(error, AsgradError) else describe_error(error)
            return ReplyFailure(reason.rstrip("."))
        if n_examples == 0:  # its weight is 0, even if training on no data produced NaN
            delta[:] = 0
        if not np.isfinite(delta).all():  # reject it before its example count affects other weights
            return ReplyFailure(NOT_FINITE)
        self.n_examples[job.worker] = n_examples
        mean = mean_count(self.n_examples)
        with np.errstate(all="ignore"):
            if (weight := n_examples / mean if n_examples else 0.0) != 1.0:
                delta *= delta.dtype.type(weight)
        if weight > 1 and not np.isfinite(delta).all():
            return ReplyFailure(NOT_FINITE)
        encoded = self._encode(delta, job) if self._encode else delta
        if self._encode and not np.isfinite(encoded).all():
            return ReplyFailure(NOT_FINITE)
        if self.deltas and not self.sync_round:
            self.deltas.add(job.worker, job.draw, x, delta)
        update = ClientUpdate(encoded, metrics, x, n_examples, mean)
        if n_examples == 0:
            return update
        with self._mix_lock:  # a running mean at first, then an average over about one round
            self._n_mixed += 1
            share = max(1 / self._n_mixed, min(1.0, weight / len(self.n_examples)))
            self._problem.mix(arrays, share)
            self.variances = [name for name in self.variances if not is_negative(arrays[name])]
        return update

    def accept(self, job: Job, update: ClientUpdate) -> np.ndarray:
        """Return the gradient of `job`. The server must get it next, before any checkpoint."""
        if not self.sync_round:
            return update.delta
        with np.errstate(all="ignore"):
            delta = self.sync_round.add(
                job, update.delta, update.n_examples, update.mean_count, self.n_examples
            )
        if self.deltas:
            self.deltas.add(job.worker, job.draw, update.x, delta)
        return delta

    def check_variances(self, x: np.ndarray) -> None:
        """Raise if the server's steps have made a possible variance negative in the model `x`."""
        variances = set(self.variances)
        for tensor in self._problem.tensors if variances else ():
            if tensor.name in variances and is_negative(x[tensor.begin : tensor.end]):
                raise AsgradError(
                    f"Flower: the array {tensor.name!r} looks like a variance, such as "
                    "BatchNorm's, and the server's steps made it negative although no client did. "
                    "Start a new run with sync or fedasync, or name the arrays in the ServerApp "
                    "and the ClientApp: those that end in running_mean or running_var are "
                    "averaged, and those that end in weight are trained."
                )

    def statistics(self) -> dict[str, Any]:
        """Return the averaged statistics (such as BatchNorm's) in JSON-serializable form.

        Unchanged arrays with infinite entries, such as large attention masks, are left out.
        """
        buffers = self._problem.buffer_values.items()
        mixed = {
            name: array.tolist()
            for name, array in buffers
            if array.dtype.kind == "f"
            and (np.isfinite(array).all() or not np.array_equal(array, self._initial[name]))
        }
        return {"n_mixed": self._n_mixed, "arrays": mixed}

    def restore(self, statistics: dict[str, Any]) -> None:
        """Restore the averaged running statistics, such as BatchNorm's, from a checkpoint."""
        self._n_mixed = statistics["n_mixed"]
        buffers = self._problem.buffer_values
        saved = statistics["arrays"]
        mixed = {name: np.array(values, buffers[name].dtype) for name, values in saved.items()}
        self._problem.buffer_values = buffers | mixed

    def _get_timing(self, node: int | None) -> _NodeTiming:
        """Return the timing record of a node, creating it if needed."""
        return self._nodes.setdefault(node, _NodeTiming())


def make_encode_fn(context: RunContext) -> Encode | None:
    """Return a function that applies the encoder of `context` on the server, or None.

    Flower clients know nothing about encoders, so the server encodes on their behalf.
    """
    encoder, dim = context.encoder, context.problem.dim
    if encoder is None:
        return None
    kernel, parameters = type(encoder).kernel, encoder.numbers(encoder.parameters())
    KernelPointer(kernel, encoder_type(from_dtype(np.dtype(context.dtype))))  # compile it now
    no_state = np.zeros((0, dim, 1), context.dtype)

    def encode(delta: np.ndarray, job: Job) -> np.ndarray:
        encoded, scratch = delta.copy(), np.zeros(encoder.n_scratch(dim), np.int64)
        encode_job(
            kernel, parameters, 0, encoded, job.worker, job.draw, context.key, no_state, scratch
        )
        return encoded

    return encode


class _NodeTiming:
    """Estimates a node's clock offset and job start times from its replies.

    A reply is created after its message was sent and before the reply arrives. The clocks are
    assumed to agree unless that order is violated.
    """

    def __init__(self) -> None:
        self._min_offset = -np.inf
        self._max_offset = np.inf
        """Bounds on the seconds by which the node's clock is ahead of the server's."""
        self._last_finish = -np.inf
        """Time at which the node finished its last job, on the run's clock."""
        self.n_examples = np.nan

    def reply_age(self, sent: float, written: float, arrived: float) -> float:
        """Return the seconds between the creation of a reply and its arrival at the server.

        The request was `sent` and the reply `arrived` at these times of the server's clock. The
        reply was `written` at that time of the node's clock.
        """
        self._min_offset = max(self._min_offset, written - arrived)
        self._max_offset = min(self._max_offset, written - sent)
        offset = min(max(0.0, self._min_offset), self._max_offset)
        return float(min(max(arrived - (written - offset), 0.0), arrived - sent))

    def estimate_start(self, sent: float, ended: float, seconds: float | None) -> float:
        """Return the estimated start time of a job that was `sent` and `ended` at these times.

        A job cannot start before it was sent or while the node runs another. The earliest possible
        time is used unless the client reported its training time in `seconds`.
        """
        before = self._last_finish
        self._last_finish = max(self._last_finish, ended)
        earliest = max(sent, before) if before <= ended else sent  # replies may overtake others
        return earliest if seconds is None else max(earliest, ended - seconds)


def read_failure(reply: Message | str) -> ReplyFailure | None:
    """Return the failure in `reply` (a Flower error or a transport error string), or None.

    Only the last line of a traceback is kept, because it is the most informative.
    """
    if isinstance(reply, str):
        return ReplyFailure(reply)
    if not reply.has_error():
        return None
    lines = str(reply.error.reason or "").strip().splitlines()
    reason = lines[-1].strip().rstrip(".") if lines else "no reason given"
    return ReplyFailure(f"error {reply.error.code}: {reason}", reply.error.code)
