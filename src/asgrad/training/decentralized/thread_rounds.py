"""Round-based gossip on threads: each node waits only for its neighbors' messages."""

from __future__ import annotations

from contextlib import AbstractContextManager
from queue import SimpleQueue
from typing import Any

import numpy as np

from asgrad.engine.replay.gossip_loop import NodeRound
from asgrad.engine.replay.gossip_task import network_csr
from asgrad.engine.simulation.gossip_trace import GossipRecord, record_rounds, round_step_times
from asgrad.methods.graphs import Network
from asgrad.training.decentralized.log import LOST, NO_PARTNER, NODE_LOG_DTYPE
from asgrad.training.decentralized.node_pool import NodePool

MESSAGE_READY, _NODE_FAILED, _RUN_ENDED = range(3)  # notifications in a queue


class ThreadRounds(NodePool):
    """Round-based gossip with one notification queue per directed edge.

    Messages are double-buffered in the sender's part of `buffers`. A sender reuses a buffer two
    rounds later. By then it has received newer messages from all neighbors, which proves that they
    have read the buffer. Two buffers therefore suffice, and no global barrier is needed.

    Nodes can be at different steps. Each node's state at the start of a step is saved until all
    nodes reach that step, so the run can be evaluated, checkpointed or stopped at any time.

    A failed node's notification follows its last message in each queue. Its neighbors therefore
    know from which round they take over its weight, and the trace has the same matrices.

    `*args` and `**options` are passed to `NodePool`.
    """

    def __init__(self, *args: Any, **options: Any):
        super().__init__(*args, **options)
        n = self.n_nodes
        self._turns = self.rules.turns
        self._period = self.rules.period
        self._step_limit = min(self._steps, self._jobs / (n * self._turns))
        """Maximum number of steps; fractional if the job limit ends within a step."""
        self._inboxes: list[dict[int, SimpleQueue[int]]] = [{} for _ in range(n)]
        for first, second in self.network.edges.tolist():
            self._inboxes[first][second] = SimpleQueue()
            self._inboxes[second][first] = SimpleQueue()
        states = [
            self._copy_state(node, 0) if node in self._local_nodes else None for node in range(n)
        ]
        self._resume(states, np.empty(0, NODE_LOG_DTYPE))

    def _resume(self, states: list[np.ndarray | None], rows: np.ndarray) -> None:
        self._reached_step = np.full(self.n_nodes, self.n_steps)
        self._saved_states = {self.n_steps: states}
        for node in np.flatnonzero(self._failed_at < np.inf).tolist():
            self._on_node_failed(node)

    def _work(self, node: int) -> None:
        """Run a node's rounds until the step limit."""
        step, side, gradients_per_step = self.n_steps, 0, self.n_nodes * self._turns
        while step + 1 <= self._step_limit:
            for number in range(self._turns):
                n_used = max(0, step - self.method.lag) * gradients_per_step
                draw = step * self._turns + number
                side = self._run_round(NodeRound(node, step, number, draw, n_used, side))
            step += 1
        self._advance()

    def _run_round(self, node_round: NodeRound) -> int:
        """Run one round of a node: compute a gradient, exchange messages and average.

        Return which half of the double buffer holds the node's new message.
        """
        node, late = node_round.node, self.method.sends_last
        mixes = (node_round.draw + 1) % self._period == 0
        if not late:
            self._send(node, node_round.side)
        times = self.compute(node_round)
        side = node_round.side
        if late and mixes:
            self._send(node, side)
        if mixes or not late:
            self._await_messages(node)
            self.mix(node_round._replace(matrix=0 if mixes else 1))
            side = 1 - side
            for number in range(self._turns, self._turns + self.rules.exchanges - 1):
                self._send(node, side)
                self._await_messages(node)
                self.mix(node_round._replace(number=number, side=side))
                side = 1 - side
        ends = node_round.number + 1 == self._turns
        state = self._copy_state(node, side) if ends else None
        with self.lock:
            self._raise_if_stopped(node)
            self._log_job(node_round, NO_PARTNER, times, self.clock())
            if state is not None:
                self._saved_states.setdefault(node_round.step + 1, [None] * self.n_nodes)[node] = (
                    state
                )
                self._reached_step[node] = node_round.step + 1
                self._advance()
        return side

    def _send(self, node: int, side: int) -> None:
        """Notify the neighbors that the node's message is ready in half `side` of its buffer."""
        self._notify(node, MESSAGE_READY)

    def _notify(self, node: int, notification: int) -> None:
        """Put a notification into the queue of every neighbor."""
        for neighbor in list(self._inboxes[node]):
            self._inboxes[neighbor][node].put(notification)

    def _await_messages(self, node: int) -> None:
        """Wait for a message from every live neighbor."""
        for neighbor, inbox in list(self._inboxes[node].items()):
            notification = inbox.get()
            self._raise_if_stopped(node)
            if notification == _NODE_FAILED:
                self._remove_neighbor(node, neighbor)

    def _remove_neighbor(self, node: int, neighbor: int) -> None:
        """Remove a failed neighbor, and add its mixing weight to the node's own."""
        del self._inboxes[node][neighbor]
        edges, is_neighbor = self.network.edges, np.zeros(self.n_nodes, bool)
        is_neighbor[list(self._inboxes[node])] = True
        stays = np.where(edges[:, 0] == node, is_neighbor[edges[:, 1]], True)
        stays &= np.where(edges[:, 1] == node, is_neighbor[edges[:, 0]], True)
        remaining = Network(self.n_nodes, edges[stays], self.network.weights[stays])
        first, column, weights = network_csr(remaining)
        plan, buffers = self._workspaces[node]
        buffers = buffers._replace(weights=weights.astype(self.task.dtype))
        self._workspaces[node] = plan._replace(first=first, column=column), buffers

    def _on_node_failed(self, node: int) -> None:
        self._notify(node, _NODE_FAILED)
        self._advance()

    def _wake(self) -> None:
        for inboxes in self._inboxes:
            for inbox in list(inboxes.values()):
                inbox.put(_RUN_ENDED)

    def _copy_state(self, node: int, side: int) -> np.ndarray:
        """Return a copy of a node's message and private state."""
        return np.concatenate([self.buffers.messages[side, node], self.buffers.private[node]])

    def _advance(self) -> None:
        """Advance `n_steps` to the step that all live nodes have reached; drop older states."""
        with self.lock:
            alive = np.isinf(self._failed_at)
            while not self._closed and (self._reached_step[alive] > self.n_steps).all():
                self._saved_states.pop(self.n_steps, None)
                self.n_steps += 1
                self._run_callback(self.on_step, self.n_steps - 1, self.clock())
            if self.n_steps + 1 > self._step_limit:
                self._close()

    def _freeze(self) -> AbstractContextManager[object]:
        return self.lock

    def _states(self) -> list[np.ndarray | None]:
        return self._saved_states[self.n_steps]

    def _build_record(self, rows: np.ndarray, end: float, reason: str) -> GossipRecord:
        n_rounds = max(self._draws.max(), rows["draw"].max(initial=0)) + 1
        lost = rows[rows["other"] == LOST]
        times = np.full((4 if lost.size else 3, n_rounds, self.n_nodes), np.inf)
        if lost.size:
            times[0, lost["draw"], lost["node"]] = lost["started"]
            times[3, lost["draw"], lost["node"]] = lost["done"]
        rows = rows[rows["other"] == NO_PARTNER]
        times[:3, rows["draw"], rows["node"]] = rows["started"], rows["ended"], rows["done"]
        for node, draw in enumerate(self._draws.tolist()):
            if np.isinf(times[0, draw, node]):
                times[:2, draw, node] = self._in_flight[:, node]
        done = np.where(np.isinf(times[2]) & (self._failed_at < np.inf), 0.0, times[2])
        # A step with a failed node ends only once the failure is known.
        done[lost["draw"], lost["node"]] = lost["done"]
        step_times = round_step_times(done, self._turns)[: self.n_steps]
        return record_rounds(
            self.method, self.task.constants, self.network, times, step_times, end, reason
        )
