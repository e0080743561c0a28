"""The real server and workers of `ag.join` as threads in virtual time, without Ray.

Only one thread runs at a time, and computation takes no time. A run therefore costs only its
arithmetic, and its result does not depend on the load of the machine.
"""

from __future__ import annotations

import copy
import itertools
import math
import pickle
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import numpy as np

from asgrad.serving import ServedRun, messages
from asgrad.serving._server import server

LATENCY = 0.01
"""Seconds that every message takes."""


class _Scheduler:
    """Runs the thread whose wait ends first, and sets the clock to that time."""

    def __init__(self) -> None:
        self.now = 1000.0
        self._waiting: list[tuple[Callable[[], float], threading.Event]] = []
        self._errors: list[BaseException] = []
        self._is_over = threading.Event()

    def get_time(self) -> float:
        """Replace `time.monotonic`."""
        return self.now

    def wait(self, get_end: Callable[[], float]) -> None:
        """Let other threads run until the time `get_end()`, which they may bring forward."""
        turn = threading.Event()
        self._waiting.append((get_end, turn))
        self._switch()
        turn.wait()

    def sleep(self, seconds: float) -> None:
        """Replace `time.sleep`."""
        end = self.now + seconds
        self.wait(lambda: end)

    def run(self, functions: Sequence[Callable[[], object]]) -> None:
        """Run each function in a thread, until all have returned or one raises."""

        def work(function: Callable[[], object], turn: threading.Event) -> None:
            turn.wait()
            try:
                function()
                self._switch()
            except BaseException as error:
                self._errors.append(error)
                self._is_over.set()

        for function in functions:
            turn = threading.Event()
            self._waiting.append((lambda: 0.0, turn))
            threading.Thread(target=work, args=(function, turn), daemon=True).start()
        self._switch()
        self._is_over.wait()
        if self._errors:
            raise self._errors[0]

    def _switch(self) -> None:
        if not self._waiting:
            self._is_over.set()
            return
        first = min(self._waiting, key=lambda entry: entry[0]())
        if first[0]() == math.inf:
            raise RuntimeError("All threads wait for a message that nobody will send.")
        self._waiting.remove(first)
        self.now = max(self.now, first[0]())
        first[1].set()


class _Link:
    """Delivers messages in order, after `LATENCY`."""

    def __init__(self, scheduler: _Scheduler):
        self._scheduler = scheduler
        self._queue: deque[tuple[float, Any]] = deque()

    @property
    def next_arrival(self) -> float:
        return self._queue[0][0] if self._queue else math.inf

    def put(self, message: object) -> None:
        self._queue.append((self._scheduler.now + LATENCY, copy.deepcopy(message)))

    def get(self, timeout: float | None) -> tuple[float, Any] | None:
        """Return the next message's time of arrival and the message, or None after `timeout`."""
        # The clock must advance even if rounding leaves a tiny timeout.
        deadline = math.inf if timeout is None else self._scheduler.now + max(timeout, 1e-6)
        self._scheduler.wait(lambda: min(deadline, self.next_arrival))
        return self._queue.popleft() if self.next_arrival <= self._scheduler.now else None


class _Cluster:
    """Replaces the server's endpoint, and every worker's connection to the cluster."""

    share = staticmethod(np.copy)
    serialize = staticmethod(pickle.dumps)
    ray = SimpleNamespace(cloudpickle=pickle)

    def __init__(self, scheduler: _Scheduler):
        self.last_seen: dict[str, float] = {}
        self.inbox = _Link(scheduler)
        self.outboxes: dict[str, _Link] = defaultdict(partial(_Link, scheduler))
        self._ids = itertools.count()

    def receive(self, timeout: float) -> tuple[str, object, float] | None:
        received = self.inbox.get(timeout)
        return received and (*received[1], received[0])

    def post(self, connection_id: str, message: object) -> None:
        self.outboxes[connection_id].put(message)

    def find_server(self, name: str, timeout: float) -> _WorkerEndpoint:
        return _WorkerEndpoint(self, str(next(self._ids)))

    def forget(self, connection_id: str) -> None:
        pass

    def close(self) -> None:
        pass


class _WorkerEndpoint:
    def __init__(self, cluster: _Cluster, connection_id: str):
        self.connection_id = connection_id
        self._outbox = cluster.inbox
        self._inbox = cluster.outboxes[connection_id]

    @property
    def has_message(self) -> bool:
        return self._inbox.next_arrival <= time.monotonic()

    def send(self, message: object, timeout: float | None = None) -> None:
        self._outbox.put((self.connection_id, message))

    open = send

    def receive(self, timeout: float | None = None) -> object:
        arrival, message = self._inbox.get(timeout) or (0.0, None)
        is_job = isinstance(message, messages.Assignment)
        return message._replace(received_at=arrival) if is_job else message

    def close(self, reason: str = "") -> None:
        self.send(messages.Goodbye(reason))


@contextmanager
def _replace_clock_and_cluster(scheduler: _Scheduler) -> Iterator[None]:
    cluster = _Cluster(scheduler)
    with (
        mock.patch.object(time, "monotonic", scheduler.get_time),
        mock.patch.object(time, "perf_counter", scheduler.get_time),
        mock.patch.object(time, "sleep", scheduler.sleep),
        mock.patch.object(server, "ServerEndpoint", return_value=cluster),
        mock.patch("asgrad.serving._worker.job_exchange.ClusterConnection", return_value=cluster),
        mock.patch("asgrad.serving._server.results.write_served_page"),
    ):
        yield


def serve_threads(
    out: Path,
    loops: Sequence[Callable[[], object]],
    recipe: str | None = None,
    resume: bool = False,
    **settings: Any,
) -> ServedRun:
    """Serve the training `loops`, whose steps take as long as they call `time.sleep`.

    The other arguments are those of `ag.serve`.
    """
    scheduler = _Scheduler()
    runs = []

    def serve() -> None:
        options = server.UnsavedOptions(quiet=True)
        with server.open_server(out, recipe, settings, resume, options) as run_server:
            runs.append(run_server.run(None, "threads"))

    with _replace_clock_and_cluster(scheduler):
        scheduler.run([serve, *loops])
    return runs[0]
