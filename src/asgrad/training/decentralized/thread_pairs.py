"""Pairwise gossip (AD-PSGD) on threads: each gradient is followed by one random averaging."""

from __future__ import annotations

import threading
from contextlib import AbstractContextManager, ExitStack
from typing import Any

import numpy as np

from asgrad.engine.replay.gossip_loop import NodeRound
from asgrad.engine.simulation.gossip_trace import GossipRecord, record_pairs
from asgrad.kernels.random import Purpose, below, job_stream, stream_key
from asgrad.training.decentralized.log import LOST
from asgrad.training.decentralized.node_pool import NodePool


class ThreadPairs(NodePool):
    """Pairwise gossip with one lock per node's model. Gradients are computed without locks.

    An averaging takes both locks in index order, which prevents deadlock. Each averaging is one
    step and is numbered while both locks are held. Averagings that share a node are therefore
    numbered in execution order, and all others commute.

    `*args` and `**options` are passed to `NodePool`.
    """

    def __init__(self, *args: Any, **options: Any):
        super().__init__(*args, **options)
        self._step_limit = min(self._steps, self._jobs)
        self._locks = [threading.RLock() for _ in range(self.n_nodes)]
        self._partner_key = stream_key(self._seed, Purpose.METHOD)
        ends = np.concatenate([self.network.edges, self.network.edges[:, ::-1]])
        self._neighbors = [np.sort(ends[ends[:, 0] == i, 1]) for i in range(self.n_nodes)]
        self._n_done, self._read_step = np.zeros((2, self.n_nodes), np.int64)
        """Each node's number of completed gradients, and the step at which it read its model."""
        self._left_at = np.full(self.n_nodes, np.inf)
        """For a failed node, the last step whose mean model includes it."""
        self._choose_partner(0, 0)  # compile or load the sampling kernels before the clock starts

    def _resume(self, states: list[np.ndarray | None], rows: np.ndarray) -> None:
        is_step = rows["other"] != LOST
        self._left_at[rows["node"][~is_step]] = np.cumsum(is_step)[~is_step]
        node = rows["node"][is_step]
        self._n_done = np.bincount(node, minlength=self.n_nodes)
        self._read_step[node] = np.arange(1, node.size + 1)

    def _work(self, node: int) -> None:
        """Alternate between computing a gradient and averaging with a neighbor."""
        while True:
            node_round = NodeRound(
                node, int(self._read_step[node]), 0, int(self._n_done[node]), 0, 0
            )
            times = self.compute(node_round)
            partner = self._choose_partner(node, node_round.draw)
            with ExitStack() as held:
                for index in sorted({node, partner}):
                    held.enter_context(self._locks[index])
                with self.lock:
                    self._raise_if_stopped(node)
                    if self._failed_at[partner] < np.inf:  # it failed after being chosen
                        partner = node
                    step, now = self.n_steps, self.clock()
                    self._log_job(node_round, partner, times, now)
                    self._n_done[node] += 1
                    self._read_step[node] = self.n_steps = step + 1
                    self._run_callback(self.on_step, step, now)
                    if self.n_steps >= self._step_limit:
                        self._close()
                self.mix(node_round._replace(step=step, n_used=step, other=partner, time=now))

    def _choose_partner(self, node: int, draw: int) -> int:
        """Return a uniformly random live neighbor, or the node itself if there is none."""
        neighbors = self._neighbors[node]
        neighbors = neighbors[np.isinf(self._failed_at[neighbors])]
        if neighbors.size == 0:
            return node
        stream = np.array([job_stream(self._partner_key, node, draw), 0])
        return int(neighbors[below(stream, neighbors.size)])

    def _on_node_failed(self, node: int) -> None:
        """Record the step at which a node failed. No node waits for it, so none is notified."""
        self._left_at[node] = self.n_steps

    def _wake(self) -> None:
        """Do nothing: nodes never wait for each other's messages."""

    def _freeze(self) -> AbstractContextManager[object]:
        """Take the locks of all nodes and of the pool."""
        held = ExitStack()
        for lock in (*self._locks, self.lock):
            held.enter_context(lock)
        return held

    def _states(self) -> list[np.ndarray | None]:
        messages, private = self.buffers.messages[0], self.buffers.private
        return [
            np.concatenate([messages[i], private[i]]) if self.n_steps <= self._left_at[i] else None
            for i in range(self.n_nodes)
        ]

    def _build_record(self, rows: np.ndarray, end: float, reason: str) -> GossipRecord:
        is_step = rows["other"] != LOST
        steps = rows[is_step]
        columns = [steps[name].astype(np.int64) for name in ("node", "other")]
        columns += [steps[name] for name in ("started", "ended", "done")]
        active = np.where(self._draws >= self._n_done, self._in_flight, np.inf)
        active[0, rows["node"][~is_step]] = rows["started"][~is_step]
        in_flight = active[0], active[1]
        return record_pairs(columns, in_flight, end, reason, self.absences, self._failed_at)
