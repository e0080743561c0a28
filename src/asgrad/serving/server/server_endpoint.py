"""The server's side of the communication with its workers, through the Ray mailbox actor."""

from __future__ import annotations

import itertools
import queue
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from types import ModuleType
from typing import TYPE_CHECKING, Any

import numpy as np

from asgrad.errors import AsgradError, describe_error
from asgrad.serving.messages import (
    ENDED_SUFFIX,
    NAMESPACE,
    THREAD_EXIT_SECONDS,
    Architecture,
    Assignment,
    Heartbeat,
)
from asgrad.serving.object_store import unmap_object_store
from asgrad.serving.pieces import PartialMessages, Piece
from asgrad.serving.server.mailbox import EndedMailbox, Mailbox
from asgrad.training.copies.pickling import ByValue

if TYPE_CHECKING:
    from ray import ObjectRef
    from ray.actor import ActorHandle

_POLL_SECONDS = 1.0
_HEAD_SECONDS = 5.0
_NAME_RELEASE_SECONDS = 15.0  # Ray frees the name of a killed server within a few seconds
_MAX_INLINE_BYTES = 90_000  # Ray moves arguments over 100 kB to its object store
_HANDOVER_SECONDS = 120.0  # for starting an actor that holds the final model
_MAX_CALLS = 100_000  # every worker keeps one call open


class ServerEndpoint:
    """Starts the mailbox actor, and sends and receives the server's messages through it.

    Parameters
    ----------
    ray : module
        The connected `ray` module.
    name : str
        The name under which workers find this server.
    run_id : str
        Identifies the run, so that the workers of another run do not reconnect to this server.

    Attributes
    ----------
    last_seen : dict of str to float
        The `time.monotonic` of the last message, by connection ID. A thread keeps it current, so a
        busy server does not mistake its own delay for an unresponsive worker.
    on_error : callable or None
        If set, `receive` passes it the loss of the connection to Ray instead of raising.
    """

    def __init__(self, ray: ModuleType, name: str, run_id: str):
        self._ray = ray
        self._name = name
        self._run_id = run_id
        self._mailbox = _start_mailbox(ray, name, run_id)
        self._sequence_numbers = itertools.count()
        self._inbox: queue.SimpleQueue[tuple[str, object, float] | Exception] = queue.SimpleQueue()
        self.last_seen: dict[str, float] = {}
        self.on_error: Callable[[AsgradError], None] | None = None
        self._partial: dict[str, PartialMessages] = {}
        self._thread = threading.Thread(target=self._listen, daemon=True, name="asgrad-mailbox")
        self._thread.start()

    def receive(self, timeout: float) -> tuple[str, object, float] | None:
        """Return the next (connection ID, message, arrival time), or None after `timeout` s."""
        try:
            item = self._inbox.get(timeout=timeout)
        except queue.Empty:
            return None
        if not isinstance(item, Exception):
            return item
        self._inbox.put(item)  # no other message follows
        reason = describe_error(item).rstrip(".")
        error = AsgradError(f"serve: lost the connection to Ray: {reason}.")
        if self.on_error is None:
            raise error
        self.on_error(error)
        return None

    def post(self, connection_id: str, message: object) -> None:
        """Send a message to a worker's connection without waiting for its delivery."""
        try:
            self._mailbox.post.remote(next(self._sequence_numbers), connection_id, message)
        except Exception as error:  # for `receive`: in the middle of a step, nothing can be saved
            self._inbox.put(error)

    def forget(self, connection_id: str) -> None:
        """Discard a connection's undelivered messages, and the models that they refer to."""
        self.last_seen.pop(connection_id, None)
        self._partial.pop(connection_id, None)
        self.post(connection_id, None)

    def share(self, array: np.ndarray) -> ObjectRef | np.ndarray:
        """Put an array in Ray's object store and return its reference; nodes download it once.

        A small array is only copied: inside a message, it saves each worker a round trip.
        """
        if array.nbytes <= _MAX_INLINE_BYTES:
            return array.copy()
        try:
            reference = self._ray.put(array)
        except Exception as error:  # as in `post`
            self._inbox.put(error)
            return array.copy()
        unmap_object_store(array.nbytes)
        return reference

    def serialize(self, value: object) -> bytes:
        """Return `value` serialized with Ray's cloudpickle."""
        return self._ray.cloudpickle.dumps(value)

    def serialize_code(self, what: str, value: object) -> bytes:
        """Return `value` serialized with the user's code that it needs; errors name `what`."""
        return self.serialize(ByValue(self._ray.cloudpickle, what, value))

    def leave_final_model(self, final: Assignment, architecture: Architecture | None) -> None:
        """Start an actor that outlives this process, and gives `final` to every late worker."""
        name = self._name + ENDED_SUFFIX
        actor = _configure_actor(self._ray, EndedMailbox, name, lifetime="detached")
        mailbox = actor.remote(self._run_id, final, architecture)
        self._ray.get(mailbox.get_run_id.remote(), timeout=_HANDOVER_SECONDS)

    def close(self) -> None:
        """Kill the mailbox actor and wait for the receiving thread; it must not outlive Ray."""
        with suppress(Exception):  # Ray may already be gone
            self._ray.kill(self._mailbox)
        self._thread.join(THREAD_EXIT_SECONDS)

    def _listen(self) -> None:
        """Move messages from the mailbox actor to the local inbox until it or Ray's head dies."""
        next_check = time.monotonic() + _HEAD_SECONDS
        try:
            while self._ray.is_initialized():  # a call after a shutdown would start a new Ray
                self._enqueue(self._ray.get(self._mailbox.receive.remote(_POLL_SECONDS)))
                if time.monotonic() > next_check:
                    self._check_head()
                    next_check = time.monotonic() + _HEAD_SECONDS
            self._inbox.put(ConnectionError("Ray was shut down"))
        except Exception as error:  # Ray raises its own exception types
            self._inbox.put(error)

    def _check_head(self) -> None:
        """Raise if Ray's head has died. The mailbox answers until Ray kills this process too."""
        host, _, port = self._ray.get_runtime_context().gcs_address.rpartition(":")
        with suppress(TimeoutError):  # it may only be busy
            socket.create_connection((host.strip("[]"), int(port)), _POLL_SECONDS).close()

    def _enqueue(self, batch: list[tuple[str, object]]) -> None:
        """Timestamp received messages and add them to the inbox."""
        for connection_id, message in batch:
            self.last_seen[connection_id] = now = time.monotonic()
            if isinstance(message, Piece):
                complete = self._partial.setdefault(connection_id, PartialMessages()).add(message)
                self._inbox.put((connection_id, complete or Heartbeat(), now))
            else:
                self._inbox.put((connection_id, message, now))


def _configure_actor(ray: ModuleType, kind: type, name: str, lifetime: str | None = None) -> Any:
    """Return a mailbox class placed on the server's node, so updates cross the network once."""
    from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

    node = NodeAffinitySchedulingStrategy(ray.get_runtime_context().get_node_id(), soft=True)
    return ray.remote(kind).options(
        name=name,
        namespace=NAMESPACE,
        num_cpus=0,
        max_concurrency=_MAX_CALLS,
        scheduling_strategy=node,
        lifetime=lifetime,
    )


def _start_mailbox(ray: ModuleType, name: str, run_id: str) -> ActorHandle:
    """Start the mailbox actor, in place of the one that an earlier run has left under `name`."""
    with suppress(ValueError):  # there is none
        ray.kill(ray.get_actor(name + ENDED_SUFFIX, namespace=NAMESPACE))
    actor = _configure_actor(ray, Mailbox, name)
    deadline = time.monotonic() + _NAME_RELEASE_SECONDS
    while True:
        try:
            return actor.remote(run_id)
        except ValueError as error:
            if time.monotonic() > deadline:
                raise AsgradError(
                    f"serve: a server named {name!r} is already running on this cluster. Stop it, "
                    "or give this server and its workers another name."
                ) from error
            time.sleep(0.5)
