"""Nodes that go by rounds: each waits for its neighbours' messages, and for nobody else."""

from __future__ import annotations

from contextlib import AbstractContextManager
from queue import SimpleQueue
from typing import Any

import numpy as np

from asgrad.engine.replay.gossip_loop import NodeRound
from asgrad.engine.replay.gossip_task import network_csr
from asgrad.engine.simulation.gossip_trace import GossipRecord, record_rounds, round_step_times
from asgrad.graphs import Network
from asgrad.training.decentralized.base import NodePool
from asgrad.training.decentralized.log import NO_PARTNER, LOST, NODE_LOG_DTYPE

MESSAGE_READY, _GONE, _OVER = range(3)  # what lies in a letter box


class ThreadRounds(NodePool):
    """A letter box for each direction of every edge: in it lies that something was told.

    What was told stands in the sender's half of `blocks.told`. It writes to that half again in the
    round after the next, and by then it has heard that its neighbours have read it: they have told
    it something since. So two halves suffice, and no node ever waits for one that is no neighbour.

    Some nodes are ahead of others. What each had at the beginning of a step is kept until all have
    come to it: x̄ is the mean there, and a run can end, or be saved, at any moment.
    """

    def __init__(self, *given: Any, **options: Any):
        super().__init__(*given, **options)
        n, self._turns, self._period = self.n_nodes, self.rules.turns, self.rules.period
        self._last = min(self._steps, self._jobs / (n * self._turns))
        """How many steps there are room for; of the last a part may be."""
        self._inboxes: list[dict[int, SimpleQueue[int]]] = [{} for _ in range(n)]
        for one, other in self.network.edges.tolist():
            self._inboxes[one][other], self._inboxes[other][one] = SimpleQueue(), SimpleQueue()
        states = [self._copied(node, 0) if node in self._local_nodes else None for node in range(n)]
        self._resume(states, np.empty(0, NODE_LOG_DTYPE))

    def _resume(self, states: list[np.ndarray | None], rows: np.ndarray) -> None:
        """See `NodePool`."""
        self._reached = np.full(self.n_nodes, self.n_steps)
        self._saved_states = {self.n_steps: states}
        for node in np.flatnonzero(self._failed_at < np.inf).tolist():
            self._leave(node)

    def _work(self, node: int) -> None:
        """Pass one round after the other."""
        step, side, n_each = self.n_steps, 0, self.n_nodes * self._turns
        while step + 1 <= self._last:
            for number in range(self._turns):
                n_used = max(0, step - self.method.lag) * n_each
                draw = step * self._turns + number
                side = self._pass(NodeRound(node, step, number, draw, n_used, side))
            step += 1
        self._advance()

    def _pass(self, turn: NodeRound) -> int:
        """Pass a round; return which half holds what the node has now."""
        node, late = turn.node, self.method.tells_late
        mixes = (turn.draw + 1) % self._period == 0
        if not late:
            self._send(node, turn.side)
        times = self.compute(turn)
        side = turn.side
        if late and mixes:
            self._send(node, side)
        if mixes or not late:
            self._hear(node)
            self.mix(turn._replace(matrix=0 if mixes else 1))
            side = 1 - side
        ends = turn.number + 1 == self._turns
        state = self._copied(node, side) if ends else None
        with self.lock:
            self._raise_if_stopped(node)
            self._log_job(turn, NO_PARTNER, times, self.clock())
            if state is not None:
                self._saved_states.setdefault(turn.step + 1, [None] * self.n_nodes)[node] = state
                self._reached[node] = turn.step + 1
                self._advance()
        return side

    def _send(self, node: int, side: int) -> None:
        """Tell the neighbours what a node has; it lies in that half."""
        self._put(node, MESSAGE_READY)

    def _put(self, node: int, what: int) -> None:
        """Put something into the neighbours' boxes."""
        for other in list(self._inboxes[node]):
            self._inboxes[other][node].put(what)

    def _hear(self, node: int) -> None:
        """Wait until all neighbours have told what they have, but for those that are gone."""
        for other, box in list(self._inboxes[node].items()):
            found = box.get()
            self._raise_if_stopped(node)
            if found == _GONE:
                self._forget(node, other)

    def _forget(self, node: int, other: int) -> None:
        """Keep for oneself the weight that a neighbour had."""
        del self._inboxes[node][other]
        edges, there = self.network.edges, np.zeros(self.n_nodes, bool)
        there[list(self._inboxes[node])] = True
        stays = np.where(edges[:, 0] == node, there[edges[:, 1]], True)
        stays &= np.where(edges[:, 1] == node, there[edges[:, 0]], True)
        left = Network(self.n_nodes, edges[stays], self.network.weights[stays])
        first, column, weights = network_csr(left)
        plan, blocks = self._workspaces[node]
        blocks = blocks._replace(weights=weights.astype(self.task.dtype))
        self._workspaces[node] = plan._replace(first=first, column=column), blocks

    def _leave(self, node: int) -> None:
        """See `NodePool`."""
        self._put(node, _GONE)
        self._advance()

    def _wake(self) -> None:
        """See `NodePool`."""
        for boxes in self._inboxes:
            for box in list(boxes.values()):
                box.put(_OVER)

    def _copied(self, node: int, side: int) -> np.ndarray:
        """Return what a node tells, and what it keeps."""
        return np.concatenate([self.blocks.messages[side, node], self.blocks.own[node]])

    def _advance(self) -> None:
        """Take down how far all nodes have come, and forget what they had before."""
        with self.lock:
            there = np.isinf(self._failed_at)
            while not self._closed and (self._reached[there] > self.n_steps).all():
                self._saved_states.pop(self.n_steps, None)
                self.n_steps += 1
                self._run_callback(self.on_step, self.n_steps - 1, self.clock())
            if self.n_steps + 1 > self._last:
                self._close()

    def _freeze(self) -> AbstractContextManager[Any]:
        """See `NodePool`."""
        return self.lock

    def _states(self) -> list[np.ndarray | None]:
        """See `NodePool`."""
        return self._saved_states[self.n_steps]

    def _build_record(self, rows: np.ndarray, end: float, why: str) -> GossipRecord:
        """See `NodePool`."""
        n_rounds = max(self._draws.max(), rows["draw"].max(initial=0)) + 1
        lost = rows[rows["other"] == LOST]
        known = np.full((4 if lost.size else 3, n_rounds, self.n_nodes), np.inf)
        if lost.size:
            known[0, lost["draw"], lost["node"]] = lost["started"]
            known[3, lost["draw"], lost["node"]] = lost["done"]
        rows = rows[rows["other"] == NO_PARTNER]
        known[:3, rows["draw"], rows["node"]] = rows["started"], rows["ended"], rows["done"]
        for node, draw in enumerate(self._draws.tolist()):
            if np.isinf(known[0, draw, node]):
                known[:2, draw, node] = self._in_flight[:, node]
        done = np.where(np.isinf(known[2]) & (self._failed_at < np.inf), 0.0, known[2])
        # A step is over once it is known whose it is.
        done[lost["draw"], lost["node"]] = lost["done"]
        step_times = round_step_times(done, self._turns)[: self.n_steps]
        return record_rounds(
            self.method, self.task.bound, self.network, known, step_times, end, why
        )
