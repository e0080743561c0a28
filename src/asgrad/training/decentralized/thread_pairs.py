"""Nodes that meet in pairs: whoever is ready takes a mean with a neighbour, and nobody waits."""

from __future__ import annotations

import threading
from contextlib import AbstractContextManager, ExitStack
from typing import Any

import numpy as np

from asgrad.engine.replay.gossip_loop import NodeRound
from asgrad.engine.simulation.gossip_trace import GossipRecord, record_pairs
from asgrad.kernels.random import Purpose, below, job_stream, stream_key
from asgrad.training.decentralized.base import NodePool
from asgrad.training.decentralized.log import LOST


class ThreadPairs(NodePool):
    """A lock for each node's model. Whoever meets takes both, that of the smaller number first, so
    that no two meetings wait for one another in a circle; a gradient is computed without any.

    Every meeting is a step, numbered while both are held: of two with a node in common the first
    has the smaller number, and the others may as well have happened one after the other.
    """

    def __init__(self, *given: Any, **options: Any):
        super().__init__(*given, **options)
        self._last = min(self._steps, self._jobs)
        self._locks = [threading.RLock() for _ in range(self.n_nodes)]
        self._choices = stream_key(self._seed, Purpose.METHOD)
        ends = np.concatenate([self.network.edges, self.network.edges[:, ::-1]])
        self._neighbours = [np.sort(ends[ends[:, 0] == i, 1]) for i in range(self.n_nodes)]
        self._done, self._read = np.zeros((2, self.n_nodes), np.int64)
        """How many gradients each has computed, and which x_s its model has been in since."""
        self._left_at = np.full(self.n_nodes, np.inf)
        """The last x_s that a lost one has a part in."""
        self._chosen(0, 0)  # which compiles, or loads, what chooses, before the clock starts

    def _resume(self, states: list[np.ndarray | None], rows: np.ndarray) -> None:
        """See `NodePool`."""
        met = rows["other"] != LOST
        self._left_at[rows["node"][~met]] = np.cumsum(met)[~met]
        node = rows["node"][met]
        self._done = np.bincount(node, minlength=self.n_nodes)
        self._read[node] = np.arange(1, node.size + 1)

    def _work(self, node: int) -> None:
        """Compute, meet somebody, and so on."""
        while True:
            turn = NodeRound(node, int(self._read[node]), 0, int(self._done[node]), 0, 0)
            times = self.compute(turn)
            other = self._chosen(node, turn.draw)
            with ExitStack() as held:
                for each in sorted({node, other}):
                    held.enter_context(self._locks[each])
                with self.lock:
                    self._raise_if_stopped(node)
                    if self._failed_at[other] < np.inf:  # since it was chosen
                        other = node
                    step, now = self.n_steps, self.clock()
                    self._log_job(turn, other, times, now)
                    self._done[node] += 1
                    self._read[node] = self.n_steps = step + 1
                    self._run_callback(self.on_step, step, now)
                    if self.n_steps >= self._last:
                        self._close()
                self.mix(turn._replace(step=step, n_used=step, other=other, moment=now))

    def _chosen(self, node: int, draw: int) -> int:
        """Return whom a node meets: each of its neighbours alike, itself if there is none."""
        others = self._neighbours[node]
        others = others[np.isinf(self._failed_at[others])]
        if others.size == 0:
            return node
        chance = np.array([job_stream(self._choices, node, draw), 0])
        return int(others[below(chance, others.size)])

    def _leave(self, node: int) -> None:
        """See `NodePool`; nobody waits for it, and `_chosen` leaves it out."""
        self._left_at[node] = self.n_steps

    def _wake(self) -> None:
        """Nobody waits."""

    def _freeze(self) -> AbstractContextManager[Any]:
        """See `NodePool`."""
        held = ExitStack()
        for lock in (*self._locks, self.lock):
            held.enter_context(lock)
        return held

    def _states(self) -> list[np.ndarray | None]:
        """See `NodePool`."""
        told, own = self.blocks.messages[0], self.blocks.own
        return [
            np.concatenate([told[i], own[i]]) if self.n_steps <= self._left_at[i] else None
            for i in range(self.n_nodes)
        ]

    def _build_record(self, rows: np.ndarray, end: float, why: str) -> GossipRecord:
        """See `NodePool`."""
        met = rows["other"] != LOST
        steps = rows[met]
        columns = [steps[name].astype(np.int64) for name in ("node", "other")]
        columns += [steps[name] for name in ("started", "ended", "done")]
        at_work = np.where(self._draws >= self._done, self._in_flight, np.inf)
        at_work[0, rows["node"][~met]] = rows["started"][~met]
        under_way = at_work[0], at_work[1]
        return record_pairs(columns, under_way, end, why, self.absences, self._failed_at)
