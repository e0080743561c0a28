"""A thread-based fake of Flower's grid and nodes, with real messages and no network.

It behaves like the grid of Flower 1.47. A reply is returned only once, even after its message has
expired. A node skips expired messages. Neither they nor messages to an offline node get an error
reply. A pull blocks while a reply is incomplete.
"""

from __future__ import annotations

import queue
import threading
import time
import uuid
from collections.abc import Callable, Iterable
from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, Error, Message, MetricRecord, RecordDict
from flwr.proto.node_pb2 import NodeInfo
from flwr.serverapp import Grid
from flwr.supercore.task_identity import TaskIdentity

__all__ = ["FakeGrid", "Node", "make_reply", "make_record"]

App = Callable[[Message], RecordDict]


def make_record(**arrays: Any) -> ArrayRecord:
    """Return the arrays as an ArrayRecord."""
    return ArrayRecord({name: Array(np.asarray(array)) for name, array in arrays.items()})


def make_reply(arrays: ArrayRecord, **metrics: Any) -> RecordDict:
    """Return the content of a training reply."""
    return RecordDict({"arrays": arrays, "metrics": MetricRecord(metrics)})


class Node:
    """A thread that passes messages to an app in order."""

    def __init__(self, grid: FakeGrid, app: App, partition: int | None):
        self.app, self.partition, self.inbox = app, partition, queue.SimpleQueue[Any]()
        self.online, self.seen = True, list[Message]()
        self.query_metrics = MetricRecord()
        """Metrics included in replies to queries."""
        self.activated_at = str(time.time_ns())
        self._grid = grid
        threading.Thread(target=self._work, daemon=True).start()

    def _work(self) -> None:
        while (message := self.inbox.get()) is not None and self.online:
            if time.time() >= message.metadata.created_at + message.metadata.ttl:
                continue
            self.seen.append(message)
            try:
                if message.metadata.message_type == "query":
                    if self.partition is None:
                        raise ValueError("No `query` function registered")
                    config = ConfigRecord({"partition-id": self.partition})
                    records = RecordDict({"config": config, "metrics": self.query_metrics})
                    reply = Message(records, reply_to=message)
                else:
                    reply = Message(self.app(message), reply_to=message)
            except Exception as error:
                reply = Message(Error(2, f"Traceback\n{error}"), reply_to=message)
            if self.online:
                self._grid.replies[message.metadata.message_id] = reply


class FakeGrid(Grid):
    """A grid whose nodes are threads."""

    def __init__(self) -> None:
        TaskIdentity.task_id, TaskIdentity.run_id, TaskIdentity.node_id = 1, 1, 1
        self.nodes: dict[int, Node] = {}
        self.sent: dict[str, Message] = {}
        self.replies: dict[str, Message] = {}
        self.blocked = threading.Event()
        """While cleared, a pull that finds a reply from the node `blocking` blocks."""
        self.blocked.set()
        self.blocking: int | None = None
        self.broken: BaseException | None = None
        """If set, every call raises this."""
        self._next_id = 2**63 + 5  # ids are unsigned, and large
        self._lock = threading.Lock()

    def add(self, app: App, partition: int | None = None) -> int:
        """Start a node; return its id."""
        self._next_id += 1
        self.nodes[self._next_id] = Node(self, app, partition)
        return self._next_id

    def kill(self, node: int) -> None:
        """Stop a node without notice."""
        self.nodes[node].online = False

    def get_node_ids(self) -> Iterable[int]:
        """Return the IDs of the online nodes."""
        self._check()
        return [name for name, node in self.nodes.copy().items() if node.online]

    def get_nodes(self) -> Iterable[NodeInfo]:
        """Return the online nodes, which have no heartbeats."""
        return [
            NodeInfo(node_id=name, last_activated_at=self.nodes[name].activated_at)
            for name in self.get_node_ids()
        ]

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        """Hand messages to their nodes."""
        self._check()
        ids = []
        for message in messages:
            message.metadata.__dict__["_message_id"] = str(uuid.uuid4())
            ids.append(message.metadata.message_id)
            self.sent[ids[-1]] = message
            self.nodes[message.metadata.dst_node_id].inbox.put(message)
        return ids

    def pull_messages(self, message_ids: Iterable[str]) -> Iterable[Message]:
        """Return the available replies, each only once."""
        self._check()
        with self._lock:
            replies = [self.replies.pop(name) for name in message_ids if name in self.replies]
            for reply in replies:
                del self.sent[reply.metadata.reply_to_message_id]
        if any(reply.metadata.src_node_id == self.blocking for reply in replies):
            self.blocked.wait()
        return replies

    def _check(self) -> None:
        if self.broken is not None:
            raise self.broken

    def set_run(self, run: Any) -> None:
        """Not needed."""

    @property
    def run(self) -> Any:
        """Not needed."""
        raise NotImplementedError

    def create_message(self, *arguments: Any, **options: Any) -> Message:
        """Not needed."""
        raise NotImplementedError

    def send_and_receive(self, messages: Iterable[Message], *, timeout: Any = None) -> Any:
        """Not needed."""
        raise NotImplementedError
