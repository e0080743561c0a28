"""Throughput of the Flower server with 10 MB models and 20 nodes that reply instantly."""

from __future__ import annotations

import itertools
import logging
import time
from collections.abc import Iterable, Iterator
from types import SimpleNamespace
from typing import Any

import numpy as np

import asgrad as ag

N_NODES, N_ARRAYS, SIZE, REPLIES = 20, 10, 262_144, 300


class InstantGrid:
    """A mock Flower grid in which every node immediately returns the same arrays."""

    def __init__(self, returned: Any):
        self.returned, self.sent = returned, dict[str, Any]()
        self.counter = itertools.count()

    def get_nodes(self) -> Iterable[Any]:
        """Return the nodes, without heartbeat information."""
        return [
            SimpleNamespace(node_id=i, online_until=0.0, heartbeat_interval=0.0)
            for i in range(N_NODES)
        ]

    def push_messages(self, messages: Iterable[Any]) -> list[str]:
        """Store the messages and return their IDs."""
        ids = []
        for message in messages:
            message.metadata.__dict__["_message_id"] = str(next(self.counter))
            ids.append(message.metadata.message_id)
            self.sent[ids[-1]] = message
        return ids

    def pull_messages(self, ids: Iterable[str]) -> list[Any]:
        """Return a reply to each of the given messages."""
        from flwr.app import Message, MetricRecord, RecordDict

        content = RecordDict({"a": self.returned, "m": MetricRecord({"num-examples": 1})})
        return [Message(content, reply_to=self.sent.pop(key)) for key in ids]


def measure_baseline(start: Any, returned: Any) -> float:
    """Return the replies per second of a loop that applies the same updates with Flower alone."""
    from flwr.app import ArrayRecord

    arrays = start.to_numpy_ndarrays()
    start_time = time.perf_counter()
    for _ in range(REPLIES):
        read = ArrayRecord(arrays).to_numpy_ndarrays()  # the model that the node received
        trained = returned.to_numpy_ndarrays()
        arrays = [x - 0.1 * (old - new) for x, old, new in zip(arrays, read, trained, strict=True)]
    return REPLIES / (time.perf_counter() - start_time)


def run(path: str | None) -> Iterator[dict[str, object]]:
    """Yield one row. The speedup is the median over alternating pairs of runs."""
    from flwr.app import ArrayRecord
    from flwr.supercore.task_identity import TaskIdentity

    TaskIdentity.task_id = TaskIdentity.run_id = TaskIdentity.node_id = 1
    logging.getLogger("flwr").setLevel(logging.ERROR)
    start = ArrayRecord([np.zeros(SIZE, "float32")] * N_ARRAYS)
    returned = ArrayRecord([np.ones(SIZE, "float32")] * N_ARRAYS)
    baseline_rates, asgrad_rates = [], []
    for _ in range(5):
        baseline_rates.append(measure_baseline(start, returned))
        strategy = ag.Flower("pure", N_NODES, 0.1)
        trace = strategy.start(InstantGrid(returned), start, jobs=REPLIES).run.trace
        asgrad_rates.append(REPLIES / trace.header.end_time)
    yield {
        "job": f"Flower server, {N_NODES} nodes that reply instantly, 10 MB models",
        "asgrad": f"{np.median(asgrad_rates):.0f} replies/s",
        "plain": f"{np.median(baseline_rates):.0f} replies/s",
        "ratio": float(np.median(np.divide(asgrad_rates, baseline_rates))),
        "goal": 1.0,
    }
