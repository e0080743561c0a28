"""The Ray actor that relays messages between the server and its workers.

Server and workers are Ray drivers, which cannot call each other directly. The actor belongs to the
server's process and dies with it, which is how workers notice a dead server. An `EndedMailbox`
can take its place after the end of the run.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from contextlib import suppress

from asgrad.serving.messages import (
    PROTOCOL,
    Architecture,
    Assignment,
    Goodbye,
    Hello,
    Rejection,
    describe_mismatch,
)

_MAX_BATCH = 100  # small messages per call


class Mailbox:
    """Ray actor with one message queue for the server and one for each worker connection.

    `run_id` identifies the server's run, and stays the same when the run is resumed.
    """

    def __init__(self, run_id: str) -> None:
        self._run_id = run_id
        self._to_server: asyncio.Queue[tuple[str, object]] = asyncio.Queue()
        self._to_workers: dict[str, asyncio.Queue[object]] = defaultdict(asyncio.Queue)
        self._out_of_order: dict[int, tuple[str, object]] = {}
        self._n_posted = 0

    async def get_run_id(self) -> str:
        """Return the ID of the server's run."""
        return self._run_id

    async def send(self, connection_id: str, message: object) -> None:
        """Queue a worker's message for the server. `Goodbye` also ends that worker's `fetch`."""
        self._to_server.put_nowait((connection_id, message))
        if isinstance(message, Goodbye) and connection_id in self._to_workers:
            self._to_workers[connection_id].put_nowait(None)

    async def receive(self, timeout: float) -> list[tuple[str, object]]:
        """Return the server's queued (connection ID, message) pairs, waiting up to `timeout` s.

        A batch ends at its first update or piece, which can be as large as the model.
        """
        batch = []
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                batch.append(await self._to_server.get())
        while batch and len(batch) < _MAX_BATCH and not self._to_server.empty():
            if hasattr(batch[-1][1], "payload"):
                break
            batch.append(self._to_server.get_nowait())
        return batch

    async def post(self, number: int, connection_id: str, message: object) -> None:
        """Queue a message from the server for a worker; None discards that worker's queue.

        Ray may run the calls of an asynchronous actor in any order. The server therefore numbers
        its messages consecutively, and they are queued in the order of `number`.
        """
        self._out_of_order[number] = connection_id, message
        while self._n_posted in self._out_of_order:
            connection_id, message = self._out_of_order.pop(self._n_posted)
            self._n_posted += 1
            if message is None:
                self._to_workers.pop(connection_id, None)
            else:
                self._to_workers[connection_id].put_nowait(message)

    async def fetch(self, connection_id: str, timeout: float) -> object:
        """Return the next message for a worker, or None after `timeout` seconds."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                return await self._to_workers[connection_id].get()
        return None


class EndedMailbox(Mailbox):
    """Ray actor that outlives the server of a finished run, and answers the workers that are late.

    Each gets the `final` assignment if its model has the run's `architecture`.
    """

    def __init__(self, run_id: str, final: Assignment, architecture: Architecture) -> None:
        super().__init__(run_id)
        self._final = final
        self._architecture = architecture

    async def send(self, connection_id: str, message: object) -> None:
        """Answer a worker's `Hello`, and end its `fetch` on `Goodbye`."""
        if isinstance(message, Hello):
            self._to_workers[connection_id].put_nowait(self._answer(message))
        elif isinstance(message, Goodbye) and connection_id in self._to_workers:
            self._to_workers.pop(connection_id).put_nowait(None)

    def _answer(self, hello: Hello) -> Assignment | Rejection:
        if hello[0] != PROTOCOL:
            return Rejection("the run has ended, and had another version of asgrad")
        if mismatch := describe_mismatch(self._architecture, hello.architecture):
            reason = f"the run has ended, and the model differs from the run's: {mismatch}"
            return Rejection(reason)
        return self._final
