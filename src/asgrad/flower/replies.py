"""What replies bring: read, weighed and kept, in the thread that has received them."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
from numba import from_dtype

from asgrad.encoders.base import encode_job, encoder_type
from asgrad.errors import AsgradError, describe_error
from asgrad.flower.messages import MessageCodec, read_train_time
from asgrad.kernels import KernelPointer
from asgrad.problems.deltas import DeltaWriter
from asgrad.problems.remote import Remote
from asgrad.training.workers.base import NOT_FINITE, Job, RunContext, Stopwatch

CLIENT_APP_ERROR = 2
"""Flower's error code of a ClientApp that raised."""

Encode = Callable[[np.ndarray, Job], np.ndarray]
"""Returns a delta, of shape (dim, 1), as its job's worker would have encoded it."""


class ClientUpdate(NamedTuple):
    """What a job has brought."""

    delta: np.ndarray
    """x_read − x_returned, weighed, float of shape (dim, 1)."""
    metrics: dict[str, Any]


class ReplyFailure(NamedTuple):
    """Why a message has brought nothing."""

    why: str
    code: int = 0
    """Flower's, if it is its error."""


class ReplyReader:
    """Reads the replies to jobs; for a large model that is work.

    Parameters
    ----------
    problem : Remote
    letters : Letters
    clock : Stopwatch
        The run's.
    encode : callable, optional
        As `make_encode_fn` returns it.
    n_examples : list of float
        Of each worker, as its last reply said; NaN before.
    deltas : DeltaWriter, optional
    """

    def __init__(
        self,
        problem: Remote,
        letters: MessageCodec,
        clock: Stopwatch,
        encode: Encode | None,
        n_examples: list[float],
        deltas: DeltaWriter | None,
    ):
        self.n_examples, self.deltas = n_examples, deltas
        self._problem, self._letters, self._clock = problem, letters, clock
        self._encode = encode
        self._n_mixed, self._mixing = 0, threading.Lock()
        self._nodes: dict[int | None, _NodeTiming] = {}

    @property
    def has_all_deltas(self) -> bool:
        """Whether all that was delivered is kept."""
        return self.deltas is not None and self.deltas.is_whole

    def record_query(self, node: int | None, sent: float, reply: Any) -> None:
        """Learn from a reply to a greeting how a node's clock goes, and what else it says."""
        self._node(node).reply_age(sent, reply.metadata.created_at, time.time())
        self._node(node).n_examples = self._letters.n_examples(reply)

    def bind_worker(self, worker: int, node: int | None) -> None:
        """Take a node for a worker, with the examples of which it has spoken, if it has."""
        if (n_examples := self._node(node).n_examples) > 0:
            self.n_examples[worker] = n_examples

    def record_times(self, job: Job, node: int | None, reply: Any) -> None:
        """Note when a node has begun and ended a job, as far as its reply shows it.

        Until now the job's start is the moment when its message was sent.
        """
        failure = read_failure(reply)
        if failure and failure.code != CLIENT_APP_ERROR:
            return  # nothing was done, or nobody knows when
        now, moment = self._clock(), time.time()
        sent = moment - (now - job.start_time)
        since = self._node(node).reply_age(sent, reply.metadata.created_at, moment)
        finish_time = max(now - since, job.start_time)
        job.start_time = self._node(node).estimate_start(job.start_time, finish_time, read_train_time(reply))
        job.finish_time = finish_time

    def read(self, job: Job, x: np.ndarray, reply: Any) -> ClientUpdate | ReplyFailure:
        """Read what a node returned for a job that had read `x`."""
        if failure := read_failure(reply):
            return failure
        try:
            arrays, n_examples, metrics = self._letters.read(reply)
            with np.errstate(all="ignore"):
                delta = self._problem.moved(x[:, 0], arrays).reshape(-1, 1)
        except Exception as error:  # a client may send anything
            why = str(error) if isinstance(error, AsgradError) else describe_error(error)
            return ReplyFailure(why.rstrip("."))
        if not np.isfinite(delta).all():  # before its examples change what others weigh
            return ReplyFailure(NOT_FINITE)
        with np.errstate(all="ignore"):
            if (weight := self._weight(job.worker, n_examples)) != 1.0:
                delta *= delta.dtype.type(weight)
        if weight > 1 and not np.isfinite(delta).all():
            return ReplyFailure(NOT_FINITE)
        found = self._encode(delta, job) if self._encode else delta
        if self._encode and not np.isfinite(found).all():
            return ReplyFailure(NOT_FINITE)
        if self.deltas:
            self.deltas.keep(job.worker, job.draw, x, delta)
        with self._mixing:  # the mean of all so far, then of about the last round
            self._n_mixed += 1
            share = max(1 / self._n_mixed, min(1.0, weight / len(self.n_examples)))
            self._problem.mix(arrays, share)
        return ClientUpdate(found, metrics)

    def statistics(self) -> dict[str, Any]:
        """Return what was mixed beside the model, as JSON can hold it."""
        beside = self._problem.beside.items()
        mixed = {name: array.tolist() for name, array in beside if array.dtype.kind == "f"}
        return {"n_mixed": self._n_mixed, "arrays": mixed}

    def restore(self, statistics: dict[str, Any]) -> None:
        """Go on from what `statistics` returned."""
        self._n_mixed, beside = statistics["n_mixed"], self._problem.beside
        mixed = statistics["arrays"].items()
        self._problem.beside = beside | {n: np.array(kept, beside[n].dtype) for n, kept in mixed}

    def _weight(self, worker: int, n_examples: float) -> float:
        """Return a worker's examples over the mean of all that have delivered."""
        self.n_examples[worker] = n_examples
        known = [n for n in self.n_examples if n > 0]
        return n_examples * len(known) / sum(known)

    def _node(self, node: int | None) -> _NodeTiming:
        """Return what is known of a node's clock and work."""
        return self._nodes.setdefault(node, _NodeTiming())


def make_encode_fn(context: RunContext) -> Encode | None:
    """Return what is done here in the place of workers that know of no encoder, if there is one."""
    encoder, dim = context.encoder, context.problem.dim
    if encoder is None:
        return None
    kernel, numbers = type(encoder).kernel, encoder.numbers(encoder.parameters())
    KernelPointer(kernel, encoder_type(from_dtype(np.dtype(context.dtype))))  # compiled before the run
    nothing = np.zeros((0, dim, 1), context.dtype)

    def encode(delta: np.ndarray, job: Job) -> np.ndarray:
        encoded, scratch = delta.copy(), np.zeros(encoder.n_scratch(dim), np.int64)
        encode_job(kernel, numbers, 0, encoded, job.worker, job.draw, context.key, nothing, scratch)
        return encoded

    return encode


class _NodeTiming:
    """What a node's replies show of its clock, and of when it was at work.

    A reply was written after its message was sent, and before it arrived. Clocks are taken to agree
    as long as that holds.
    """

    def __init__(self) -> None:
        self._least, self._most = -np.inf, np.inf
        """Of the seconds by which its clock is ahead of the server's."""
        self._ended = -np.inf
        """When it had ended its last job, on the run's clock."""
        self.n_examples = np.nan

    def reply_age(self, sent: float, written: float, arrived: float) -> float:
        """Return for how many seconds a reply had been there; `written` is by the node's clock."""
        self._least = max(self._least, written - arrived)
        self._most = min(self._most, written - sent)
        ahead = min(max(0.0, self._least), self._most)
        return float(min(max(arrived - (written - ahead), 0.0), arrived - sent))

    def estimate_start(self, sent: float, ended: float, seconds: float | None) -> float:
        """Return when it had begun a job: not before the message was sent, nor during another.

        That is the moment itself, unless the client says for how many seconds it has trained.
        """
        before, self._ended = self._ended, max(self._ended, ended)
        earliest = max(sent, before) if before <= ended else sent  # replies may overtake others
        return earliest if seconds is None else max(earliest, ended - seconds)


def read_failure(reply: Any) -> ReplyFailure | None:
    """Return why a reply brings nothing, if so: a text of the mail's, or Flower's error.

    Of a traceback the last line says most.
    """
    if isinstance(reply, str):
        return ReplyFailure(reply)
    if not reply.has_error():
        return None
    lines = str(reply.error.reason or "").strip().splitlines()
    why = lines[-1].strip().rstrip(".") if lines else "no reason is given"
    return ReplyFailure(f"error {reply.error.code}: {why}", reply.error.code)
