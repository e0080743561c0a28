"""Non-blocking sending and receiving over a Flower grid.

Grid calls block. A push lasts as long as the model transfer. A pull waits for every part of a
reply, which takes minutes if a node dies while sending. Both therefore run in daemon threads that
are never required to return.

Flower reports neither an expired message nor a lost node, so the transport does.
"""

from __future__ import annotations

import math
import queue
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from asgrad.errors import describe_error

if TYPE_CHECKING:
    from flwr.app import Message, Metadata
    from flwr.serverapp import Grid

_STALL_SECONDS = 1.0  # after this long, a blocked call no longer holds up the next one
_MAX_THREADS = 8  # applies to pushes and to sweeps for replies separately
_PULLS_PER_SWEEP = 32  # approximate number of pull calls per sweep
_NODE_POLL_INTERVAL = 2.0  # seconds
_MAX_FAILURES = 5  # consecutive failed calls before the grid counts as unreachable
_MIN_OUTAGE = 3.0  # seconds that those failures must span; also a push's retry period
_RETRY_INTERVAL = 0.2  # seconds
_UNAUTHORIZED = 401

ReplyCallback = Callable[["Message | str"], None]
"""Called with a reply, or with a string that explains why there will be none."""
EXPIRED, DISCONNECTED = "no reply in time", "its node disconnected"


class _Request(NamedTuple):
    """A message that awaits its reply."""

    metadata: Metadata
    activated_at: str | None
    """When its node had last connected. A node that restarts with the same ID loses its work."""
    on_reply: ReplyCallback

    def find_failure(self, activations: Mapping[int, str], now: float) -> str | None:
        """Return why no reply is to be expected at the Unix time `now`, or None."""
        node = self.metadata.dst_node_id
        if node not in activations or activations[node] != self.activated_at:
            return DISCONNECTED
        return EXPIRED if now > self.metadata.created_at + self.metadata.ttl else None


class GridTransport:
    """Sends messages and polls for replies and nodes in background threads.

    Parameters
    ----------
    grid : flwr.serverapp.Grid
        The grid that connects to the nodes.
    poll_interval : callable
        Returns the seconds between polls for replies.
    on_nodes : callable
        Called every two seconds with a mapping from each listed node's ID to whether it has missed
        a heartbeat.
    on_stop : callable
        Called when Flower reports that the run was stopped.
    """

    def __init__(
        self,
        grid: Grid,
        poll_interval: Callable[[], float],
        on_nodes: Callable[[Mapping[int, bool]], None],
        on_stop: Callable[[], None],
    ):
        self._grid = grid
        self._poll_interval = poll_interval
        self._on_nodes = on_nodes
        self._on_stop = on_stop
        self.failure = ""
        """The error that made the grid unreachable, or an empty string."""
        self._n_failures = 0
        self._failed_at = 0.0
        self._outbox: queue.SimpleQueue[tuple[Callable, ReplyCallback, Callable] | None]
        self._outbox = queue.SimpleQueue()
        self._pending: dict[str, _Request] = {}
        self._activations: dict[int, str] = {}
        """The listed nodes, and when each has last connected."""
        self._lock = threading.Lock()
        self._closed = threading.Event()
        for loop in (self._push_loop, self._pull_loop, self._node_loop):
            _start_thread("asgrad-transport", loop)

    def send(
        self,
        build: Callable[[], Message | None],
        on_reply: ReplyCallback,
        on_sent: Callable[[], None] = lambda: None,
    ) -> None:
        """Send the message that `build` returns, unless it returns None.

        `on_sent` is called once Flower has the complete message, and `on_reply` receives the reply.
        All three run in background threads.
        """
        self._outbox.put((build, on_reply, on_sent))

    def close(self) -> None:
        """Stop sending and polling."""
        self._closed.set()
        self._outbox.put(None)

    def _call_grid(self, call: Callable[..., Any], *arguments: Any) -> list[Any] | None:
        """Call a grid method and return its result as a list, or None if it fails."""
        try:
            result = list(call(*arguments))
        except BaseException as error:  # some Flower errors do not derive from Exception
            status = getattr(getattr(error, "response", None), "status_code", None)
            if type(error).__name__ == "RunNotRunningException" or status == _UNAUTHORIZED:
                self._on_stop()
            else:
                self._n_failures += 1
                if self._n_failures == 1:
                    self._failed_at = time.monotonic()
                is_long = time.monotonic() - self._failed_at >= _MIN_OUTAGE
                if self._n_failures >= _MAX_FAILURES and is_long:
                    self.failure = describe_error(error)
            return None
        self._n_failures = 0
        return result

    def _push_loop(self) -> None:
        """Send queued messages in order, moving on if a push blocks."""
        pushes: list[threading.Thread] = []
        while (item := self._outbox.get()) is not None:
            while len(pushes := [push for push in pushes if push.is_alive()]) == _MAX_THREADS:
                if self._closed.wait(_RETRY_INTERVAL):
                    return
            if self._closed.is_set():
                return
            build, *callbacks = item
            message = build()
            if message is None:  # the job was canceled
                continue
            pushes.append(_start_thread("asgrad-push", self._push_message, message, *callbacks))
            pushes[-1].join(_STALL_SECONDS)

    def _push_message(
        self, message: Message, on_reply: ReplyCallback, on_sent: Callable[[], None]
    ) -> None:
        """Push one message, retrying during a short outage."""
        end = time.monotonic() + _MIN_OUTAGE
        activated_at = self._activations.get(message.metadata.dst_node_id)
        while (ids := self._call_grid(self._grid.push_messages, [message])) is None:
            if time.monotonic() > end or self._closed.wait(_RETRY_INTERVAL):
                break
        if ids and ids[0]:
            on_sent()
            with self._lock:
                self._pending[str(ids[0])] = _Request(message.metadata, activated_at, on_reply)
        else:
            on_reply("the grid rejected the message: it has expired or is too large")

    def _pull_loop(self) -> None:
        """Periodically start a thread that fetches replies, even if earlier ones are blocked."""
        sweeps: list[threading.Thread] = []
        started_at = 0.0
        while not self._closed.wait(self._poll_interval()):
            is_recent = time.monotonic() - started_at < _STALL_SECONDS
            is_busy = is_recent and sweeps and sweeps[-1].is_alive()
            sweeps = [sweep for sweep in sweeps if sweep.is_alive()]
            if is_busy or len(sweeps) == _MAX_THREADS:
                continue
            started_at = time.monotonic()
            sweeps.append(_start_thread("asgrad-pull", self._sweep))

    def _sweep(self) -> None:
        """Pull all pending replies in several calls, so that a blocked call delays only its own.

        A reply is never requested by two calls at once, because Flower could return it to both.
        """
        ids = list(self._pending)
        size = 1 + len(ids) // _PULLS_PER_SWEEP
        for first in range(0, len(ids), size):
            if self._closed.is_set():
                return
            names = ids[first : first + size]
            with self._lock:
                claimed = {name: self._pending.pop(name) for name in names if name in self._pending}
            known = self._activations, time.time()  # a reply from before now must still count
            replies = self._call_grid(self._grid.pull_messages, list(claimed)) if claimed else None
            for reply in replies or ():
                if request := claimed.pop(reply.metadata.reply_to_message_id, None):
                    request.on_reply(reply)
            for name in list(claimed) if replies is not None else ():
                if failure := claimed[name].find_failure(*known):
                    claimed.pop(name).on_reply(failure)
            with self._lock:
                self._pending |= claimed

    def _node_loop(self) -> None:
        """Pass the grid's current list of nodes to `on_nodes` periodically, until closed."""
        heartbeats = Heartbeats()
        while not self._closed.is_set():
            requested_at = time.monotonic()
            nodes = self._call_grid(self._grid.get_nodes)
            if nodes is not None:
                self._activations = {node.node_id: node.last_activated_at for node in nodes}
                self._on_nodes(heartbeats.find_missed(nodes, requested_at, time.monotonic()))
            self._closed.wait(_NODE_POLL_INTERVAL)


def _start_thread(name: str, target: Callable[..., None], *arguments: Any) -> threading.Thread:
    """Start and return a daemon thread."""
    thread = threading.Thread(target=target, args=arguments, daemon=True, name=name)
    thread.start()
    return thread


class Heartbeats:
    """Detects nodes that missed a heartbeat.

    Such a node is probably offline, but Flower lists it for two intervals. Every heartbeat advances
    the node's `online_until`, and a change in that value can be detected without knowing Flower's
    clock.
    """

    def __init__(self) -> None:
        self._last: dict[int, tuple[float, float]] = {}

    def find_missed(
        self, nodes: Sequence[Any], requested: float, answered: float
    ) -> dict[int, bool]:
        """Return a mapping from node ID to whether the node has missed a heartbeat.

        `nodes` is Flower's node list, queried at the time `requested` and received at `answered`.
        """
        last = {}
        for node in nodes:
            until, seen = self._last.get(node.node_id, (math.nan, answered))
            last[node.node_id] = node.online_until, seen if node.online_until == until else answered
        self._last = last
        # A grid without heartbeats reports an interval of 0.
        return {
            node.node_id: 0 < node.heartbeat_interval < requested - last[node.node_id][1]
            for node in nodes
        }
