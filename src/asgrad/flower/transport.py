"""Messages to nodes and their replies, for whom nobody has to wait.

Flower's grid answers when it can: a push takes as long as the model does on its way, a pull waits
for every part of what it has found, minutes if a node has died while it was sending. So threads of
their own do both, which end with the process, and need not come back.
"""

from __future__ import annotations

import math
import queue
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from asgrad.errors import describe_error

_STALL_SECONDS = 1.0  # seconds after which another thread calls beside one that has not come back
_MOST_AT_ONCE = 8  # pushes, and sweeps for replies
_CALLS = 32  # about, in which all replies are asked for
_NODE_POLL_INTERVAL = 2.0  # seconds
_MOST_FAILURES = 5  # calls that fail one after the other, before the grid is given up,
_LEAST_OUTAGE = 3.0  # and seconds for which they do; a message is tried as long
_AGAIN = 0.2  # seconds between two tries
_UNAUTHORIZED = 401

ReplyCallback = Callable[[Any], None]
"""Called with a reply, or with a text that says why there will be none."""


class GridTransport:
    """The server's end of a grid.

    Parameters
    ----------
    grid : flwr.serverapp.Grid
    pause : callable
        Returns the seconds between two looks for replies.
    hear : callable
        Called every two seconds with the nodes that Flower lists, by id: whether each has missed a
        heartbeat.
    stop : callable
        Called when Flower says that the run was stopped.
    """

    def __init__(
        self,
        grid: Any,
        pause: Callable[[], float],
        hear: Callable[[Mapping[int, bool]], None],
        stop: Callable[[], None],
    ):
        self._grid, self._pause, self._hear, self._stop = grid, pause, hear, stop
        self.failure = ""
        """Why the grid is of no use any more."""
        self._n_failures, self._failed_at = 0, 0.0
        self._outbox: queue.SimpleQueue[tuple[Callable, ReplyCallback, Callable] | None]
        self._outbox = queue.SimpleQueue()
        self._open: dict[str, ReplyCallback] = {}
        self._changing = threading.Lock()
        self._closed = threading.Event()
        for work in (self._push, self._pull, self._look):
            _started("asgrad-mail", work)

    def send(
        self, write: Callable[[], Any], take: ReplyCallback, sent: Callable[[], None] = lambda: None
    ) -> None:
        """Send the message that `write` returns, and call `sent` once Flower has all of it; `take`
        gets the reply. All three are called in other threads."""
        self._outbox.put((write, take, sent))

    def close(self) -> None:
        """Send and look no more."""
        self._closed.set()
        self._outbox.put(None)

    def _ask(self, call: Callable[..., Any], *arguments: Any) -> list[Any] | None:
        """Return what a call of the grid gives, as a list; None if it fails."""
        try:
            found = list(call(*arguments))
        except BaseException as error:  # Flower's own are no Exceptions
            status = getattr(getattr(error, "response", None), "status_code", None)
            if type(error).__name__ == "RunNotRunningException" or status == _UNAUTHORIZED:
                self._stop()
            else:
                self._n_failures += 1
                if self._n_failures == 1:
                    self._failed_at = time.monotonic()
                is_long = time.monotonic() - self._failed_at >= _LEAST_OUTAGE
                if self._n_failures >= _MOST_FAILURES and is_long:
                    self.failure = describe_error(error)
            return None
        self._n_failures = 0
        return found

    def _push(self) -> None:
        """Have one message after the other sent; one that hangs is left behind."""
        pushes: list[threading.Thread] = []
        while (item := self._outbox.get()) is not None:
            while len(pushes := [push for push in pushes if push.is_alive()]) == _MOST_AT_ONCE:
                if self._closed.wait(_AGAIN):
                    return
            if self._closed.is_set():
                return
            write, *told = item
            message = write()
            if message is None:  # nobody wants it any more
                continue
            pushes.append(_started("asgrad-push", self._hand_over, message, *told))
            pushes[-1].join(_STALL_SECONDS)

    def _hand_over(self, message: Any, take: ReplyCallback, sent: Callable[[], None]) -> None:
        """Give Flower a message."""
        end = time.monotonic() + _LEAST_OUTAGE
        while (ids := self._ask(self._grid.push_messages, [message])) is None:
            if time.monotonic() > end or self._closed.wait(_AGAIN):
                break
        if ids and ids[0]:
            sent()
            with self._changing:
                self._open[str(ids[0])] = take
        else:
            take("the grid did not take the message: its node is gone, or it is too large")

    def _pull(self) -> None:
        """Have looked for replies now and then, whatever has become of the looks before."""
        sweeps: list[threading.Thread] = []
        began = 0.0
        while not self._closed.wait(self._pause()):
            is_busy = sweeps and sweeps[-1].is_alive() and time.monotonic() - began < _STALL_SECONDS
            sweeps = [sweep for sweep in sweeps if sweep.is_alive()]
            if is_busy or len(sweeps) == _MOST_AT_ONCE:
                continue
            began = time.monotonic()
            sweeps.append(_started("asgrad-pull", self._sweep))

    def _sweep(self) -> None:
        """Ask for all replies, in several calls: one that hangs holds up no others than its own.

        Nobody asks for a reply that somebody else is asking for: once Flower has given it out it
        says that there is none.
        """
        ids = list(self._open)
        size = 1 + len(ids) // _CALLS
        for first in range(0, len(ids), size):
            if self._closed.is_set():
                return
            names = ids[first : first + size]
            with self._changing:
                asked = {name: self._open.pop(name) for name in names if name in self._open}
            replies = self._ask(self._grid.pull_messages, list(asked)) if asked else None
            for reply in replies or ():
                if take := asked.pop(reply.metadata.reply_to_message_id, None):
                    take(reply)
            with self._changing:
                self._open |= asked

    def _look(self) -> None:
        """Tell which nodes are there."""
        heartbeats = Heartbeats()
        while not self._closed.is_set():
            asked = time.monotonic()
            nodes = self._ask(self._grid.get_nodes)
            if nodes is not None:
                self._hear(heartbeats.missed(nodes, asked, time.monotonic()))
            self._closed.wait(_NODE_POLL_INTERVAL)


def _started(name: str, work: Callable[..., None], *arguments: Any) -> threading.Thread:
    """Return a thread that is at work, and for which the process does not wait."""
    thread = threading.Thread(target=work, args=arguments, daemon=True, name=name)
    thread.start()
    return thread


class Heartbeats:
    """Which nodes have missed one: most likely gone, though Flower lists them for two intervals.

    Flower says until when it will. That moment moves with every heartbeat, and whether it has moved
    can be seen without knowing how Flower's clock goes.
    """

    def __init__(self) -> None:
        self._last: dict[int, tuple[float, float]] = {}

    def missed(self, nodes: Sequence[Any], asked: float, answered: float) -> dict[int, bool]:
        """Return whether each node has, by id, from what Flower answered between two moments."""
        last = {}
        for node in nodes:
            until, seen = self._last.get(node.node_id, (math.nan, answered))
            last[node.node_id] = node.online_until, seen if node.online_until == until else answered
        self._last = last
        # A grid that knows of no heartbeats says 0.
        return {
            node.node_id: 0 < node.heartbeat_interval < asked - last[node.node_id][1]
            for node in nodes
        }
