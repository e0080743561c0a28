"""A worker's side of the communication with the server: connecting to Ray, and messaging."""

from __future__ import annotations

import logging
import math
import os
import queue
import secrets
import threading
import time
from contextlib import suppress
from types import ModuleType
from typing import TYPE_CHECKING

import numpy as np

from asgrad.errors import AsgradError, describe_error
from asgrad.serving.messages import (
    ENDED_SUFFIX,
    HEARTBEAT_SECONDS,
    NAMESPACE,
    THREAD_EXIT_SECONDS,
    Assignment,
    Goodbye,
    Heartbeat,
    InitialModel,
    Welcome,
)
from asgrad.serving.pieces import split_message
from asgrad.training.workers.ray.connection import Connection, connect, import_ray, preserve_sigterm

if TYPE_CHECKING:
    from ray.actor import ActorHandle

_LOG = logging.getLogger("asgrad")
_FETCH_SECONDS = 5.0
_RETRY_SECONDS = 0.2
_GOODBYE_SECONDS = 5.0
_PORT_SECONDS = 30.0
_MAX_RETRIES = 3
_STANDALONE_HINT = "To train without a server, set ASGRAD_STANDALONE=1."


class Disconnected(Exception):
    """The connection to the server has ended. The worker may open another."""


def _check_connected(ray: ModuleType) -> None:
    """Raise after `ray.shutdown`, because the next call would start a new Ray instance."""
    if not ray.is_initialized():
        raise Disconnected


class ClusterConnection:
    """A worker's connection to the Ray cluster, through which it finds the server."""

    def __init__(self, address: str | None):
        try:
            self.ray = import_ray()
        except AsgradError as error:
            raise AsgradError(f"{error} {_STANDALONE_HINT}") from error.__cause__
        self._endpoints: list[WorkerEndpoint] = []
        self._run_id = ""
        """ID of the run whose server was found last."""
        self._has_joined = False
        self._address = address or os.environ.get("RAY_ADDRESS") or "auto"
        if self._address == "local":
            raise AsgradError("join: address must name the server's cluster, got 'local'.")
        try:
            self._connection = self._connect_to_starting_head()
        except AsgradError as error:
            if "token" in describe_error(error.__cause__ or error):
                raise
            if self._address != "auto":
                raise AsgradError(f"{error} {_STANDALONE_HINT}") from error.__cause__
            raise AsgradError(
                "join: no Ray cluster is running on this machine. Start the script with asgrad "
                "launch SCRIPT, or set RAY_ADDRESS to the cluster of asgrad serve. "
                f"{_STANDALONE_HINT}"
            ) from None

    def find_server(self, name: str, timeout: float) -> WorkerEndpoint:
        """Return a new endpoint for the server `name`, waiting up to `timeout` seconds for it.

        Once a server has admitted the worker, raise if the one found serves another run.
        """
        self._has_joined |= any(endpoint.was_admitted for endpoint in self._endpoints)
        mailbox, run_id = self._wait_for_server(name, timeout)
        if self._has_joined and self._run_id != run_id:
            raise AsgradError(
                f"join: this worker's server has stopped, and the server now named {name!r} has "
                "another run. Start the script again to join that run."
            )
        self._run_id = run_id
        self._endpoints = [old for old in self._endpoints if not old.join(0.0)]
        self._endpoints.append(WorkerEndpoint(self.ray, mailbox, timeout))
        return self._endpoints[-1]

    def _wait_for_server(self, name: str, timeout: float) -> tuple[ActorHandle, str]:
        """Return the mailbox of the server `name` and its run's ID."""
        start, is_announced = time.monotonic(), False
        while (waited := time.monotonic() - start) < timeout:
            try:
                _check_connected(self.ray)
                mailbox = self._find_mailbox(name)
                with suppress(self.ray.exceptions.RayError):  # its server has just stopped
                    call = mailbox.get_run_id.remote()
                    return mailbox, self.ray.get(call, timeout=timeout - waited)
            except ValueError:  # no actor has this name
                pass
            except Exception:  # a broken ray:// connection does not recover by itself
                with suppress(AsgradError):
                    self.close()
                    self._connection = self._connect()
            if waited > 2 and not is_announced:
                _LOG.warning("join: waiting for the server %r", name)
                is_announced = True
            time.sleep(_RETRY_SECONDS)
        raise AsgradError(
            f"join: no server named {name!r} appeared at {self._address} within {timeout:g} s. "
            f"Start it with asgrad serve, or increase timeout. {_STANDALONE_HINT}"
        )

    def _find_mailbox(self, name: str) -> ActorHandle:
        """Return the mailbox of the server `name`, or else the one that its finished run left."""
        try:
            return self.ray.get_actor(name, namespace=NAMESPACE)
        except ValueError:
            return self.ray.get_actor(name + ENDED_SUFFIX, namespace=NAMESPACE)

    def close(self) -> None:
        """Disconnect from Ray, unless the user called `ray.init` themselves.

        A thread that is inside `ray.get` during `ray.shutdown` crashes the process later. This
        therefore waits for the endpoints' threads, and stays connected if a download goes on.
        """
        if all(endpoint.join(THREAD_EXIT_SECONDS) for endpoint in self._endpoints):
            self._connection.close()

    def _connect_to_starting_head(self) -> Connection:
        """Connect, and wait a little for a ray:// port: it opens after `ray start` has returned."""
        deadline = time.monotonic() + _PORT_SECONDS
        while self._address.startswith("ray://") and time.monotonic() < deadline:
            try:
                return self._connect()
            except AsgradError as error:
                if not isinstance(error.__cause__, ConnectionRefusedError):
                    raise
            time.sleep(_RETRY_SECONDS)
        return self._connect()

    @preserve_sigterm()
    def _connect(self) -> Connection:
        """Connect to Ray, with retries: a busy head node sometimes aborts a ray:// connection."""
        for _ in range(_MAX_RETRIES):
            try:
                return connect(self.ray, self._address, 0, ships_code=False)
            except AsgradError as error:
                if not isinstance(error.__cause__, ConnectionAbortedError):
                    raise
                self.ray.shutdown()
        return connect(self.ray, self._address, 0, ships_code=False)


class WorkerEndpoint:
    """A worker's connection to a server. Background threads upload updates and download models.

    Parameters
    ----------
    ray : module
        The connected `ray` module.
    mailbox : ray.actor.ActorHandle
        The actor that relays messages to and from the server.
    max_idle : float
        Seconds without a check for messages after which the training loop counts as hung.
        Heartbeats then pause, so that the server can replace this worker.
    """

    def __init__(self, ray: ModuleType, mailbox: ActorHandle, max_idle: float):
        self.connection_id = secrets.token_hex(8)
        self.was_admitted = False
        self._max_idle = max_idle
        self._active_at = math.inf
        self._ray = ray
        self._mailbox = mailbox
        self._is_client = type(mailbox).__name__ == "ClientActorHandle"
        """Whether the connection is through Ray Client, also if the user has opened it."""
        self._inbox: queue.SimpleQueue[object] = queue.SimpleQueue()
        self._outbox: queue.SimpleQueue[object] = queue.SimpleQueue()
        self._closed = threading.Event()
        self._threads: list[threading.Thread] = []

    def open(self, hello: object) -> None:
        """Send the join request `hello`, then start the receiving and sending threads."""
        self.send(hello, timeout=None)
        for target in (self._listen, self._send_queued):
            thread = threading.Thread(target=target, daemon=True, name="asgrad-worker")
            thread.start()
            self._threads.append(thread)

    @property
    def has_message(self) -> bool:
        """Whether `receive` would return at once. Reading this marks the loop as active."""
        self._active_at = time.monotonic()
        return not self._inbox.empty()

    def send(self, message: object, timeout: float | None = 0.0) -> None:
        """Send a message and wait up to `timeout` seconds for delivery; None means no limit."""
        _check_connected(self._ray)
        if timeout == 0 and self._threads:
            self._outbox.put(message)
        else:
            self._call(message, timeout)

    def _call(self, message: object, timeout: float | None) -> None:
        _check_connected(self._ray)
        try:
            # A driver's updates go through the object store, which has no limit and saves a copy.
            may_split = self._is_client or isinstance(message, InitialModel)
            for piece in split_message(message) if may_split else [message]:
                _check_connected(self._ray)
                call = self._mailbox.send.remote(self.connection_id, piece)
                if piece is not message:  # waiting keeps the pieces in order
                    self._ray.get(call, timeout=self._max_idle)
                    if self._closed.is_set():  # the server would discard the rest
                        return
                elif timeout != 0:
                    self._ray.get(call, timeout=timeout)
        except Exception as error:  # Ray raises its own exception types
            raise Disconnected from error

    def receive(self, timeout: float | None = None) -> object:
        """Return the server's next message, or None after `timeout` seconds."""
        self._active_at = math.inf
        try:
            message = self._inbox.get(timeout=timeout)
        except queue.Empty:
            return None
        finally:
            self._active_at = time.monotonic()
        if isinstance(message, Exception):
            self._inbox.put(message)  # no other message follows, so a later call would block
            raise Disconnected from message
        return message

    def close(self, reason: str = "") -> None:
        """Tell the server that this worker leaves, if possible; `reason` describes a failure."""
        if not self._closed.is_set():
            self._closed.set()
            self._outbox.put(None)
            with suppress(Disconnected):
                self.send(Goodbye(reason), _GOODBYE_SECONDS)

    def join(self, timeout: float) -> bool:
        """Wait up to `timeout` seconds for each thread to end, and return whether all have."""
        for thread in self._threads:
            thread.join(timeout)
        return not any(thread.is_alive() for thread in self._threads)

    def _listen(self) -> None:
        """Receive the server's messages into the local inbox until the connection ends."""
        try:
            while not self._closed.is_set():
                self._fetch()
        except BaseException as error:  # Ray's own types, or SystemExit at shutdown
            self._inbox.put(Disconnected(error))

    def _fetch(self) -> None:
        """Add the next message to the inbox, after downloading the model that it refers to."""
        _check_connected(self._ray)
        message = self._ray.get(self._mailbox.fetch.remote(self.connection_id, _FETCH_SECONDS))
        if self._closed.is_set():
            return
        self.was_admitted |= isinstance(message, Welcome)
        if isinstance(message, Assignment):
            message = message._replace(
                model=self._download(message.model),
                differences=[self._download(array) for array in message.differences],
                received_at=time.monotonic(),
            )
        if message is not None:
            self._inbox.put(message)
        # The leader stays, because it may still send `FinalChanges`.
        if isinstance(message, Assignment) and message.is_final and not message.status.is_leader:
            self.close()  # at once, so that the server need not wait for the end of a step

    def _download(self, array: object) -> object:
        """Return the array that a message refers to, or contains."""
        return array if array is None or isinstance(array, np.ndarray) else self._ray.get(array)

    def _send_queued(self) -> None:
        """Send the queued messages, and heartbeats while there are none, until the end."""
        try:
            while not self._closed.is_set():
                try:
                    message = self._outbox.get(timeout=HEARTBEAT_SECONDS)
                except queue.Empty:
                    is_active = time.monotonic() - self._active_at < self._max_idle
                    message = Heartbeat() if is_active else None
                if message is not None:
                    self._call(message, 0.0)
                del message  # an update may be as large as the model
        except Disconnected as error:
            self._inbox.put(error)
