"""Pairwise gossip (AD-PSGD) on Ray: actors exchange models in an order chosen by the driver."""

from __future__ import annotations

import time
from concurrent.futures import Future, wait
from contextlib import AbstractContextManager
from typing import Any

import numpy as np

from asgrad.engine.replay.gossip_loop import NodeRound
from asgrad.engine.replay.gossip_task import NodeTask
from asgrad.errors import AsgradError, describe_error
from asgrad.methods.graphs import Network
from asgrad.training.decentralized.actor import PairsActor
from asgrad.training.decentralized.actor_pool import NodeActors
from asgrad.training.decentralized.log import LOST, NodeLog, join_rows, valid_rows
from asgrad.training.decentralized.thread_pairs import ThreadPairs
from asgrad.training.workers import Ray
from asgrad.training.workers.base import POLL_INTERVAL
from asgrad.training.workers.ray.environment import is_device_error


class RayPairs(ThreadPairs):
    """Pairwise gossip in which one driver thread per node sends the work to that node's actor.

    The driver holds the locks because all averagings need a single global order. Models are
    immutable Ray objects that outlive their actor. If an actor dies, other nodes keep averaging
    with its model, and a replacement repeats its current job. Losing a machine's objects ends the
    run, and the driver recomputes the steps since it last fetched the models.
    """

    def __init__(
        self, task: NodeTask, network: Network, stepsize: float, seed: int, workers: Ray,
        steps: float, jobs: float,
    ):  # fmt: skip
        self._actors = NodeActors(
            PairsActor, task, network, workers, stepsize, seed, steps, jobs, self.is_over
        )
        super().__init__(task, network, stepsize, seed, self._actors.threads, steps, jobs)
        self._dead = np.zeros(self.n_nodes, bool)
        """Whether each node's actor is dead."""
        self._failed_step = np.inf
        """The first step that was logged but not taken because its averaging failed."""
        self._wait_timeout = workers.wait_timeout
        self._models: list[Any] = []
        """Ray references to each node's latest model."""
        self._read_models: list[Any] = []
        """Ray references to the models at which the nodes compute their gradients."""
        self._fetched = self.n_steps, super()._states(), self._log.parts()

    def _resume(self, states: list[np.ndarray | None], rows: np.ndarray) -> None:
        super()._resume(states, rows)
        self._fetched = self.n_steps, states, self._log.parts()

    def start(self) -> None:
        """Start the actors, and start the nodes' threads once all actors are ready."""
        ray = self._actors.start()
        self._actor_error = ray.exceptions.RayActorError
        self._gradient_errors = ray.exceptions.RayTaskError
        states = [np.zeros((2, 1, 1)) if state is None else state for state in self._fetched[1]]
        self._models = [ray.put(state[0]) for state in states]
        self._read_models = [ray.put(state[1]) for state in states]
        calls = [actor.prepare.remote().future() for actor in self._actors.actors]
        self._dead[list(self._actors.await_ready(dict(enumerate(calls))))] = True
        super().start()

    def stop(self) -> None:
        """End the run, wait for averagings in progress, and kill the actors."""
        self._close()
        with self._freeze():
            self._actors.kill_all()
        super().stop()
        self._actors.close()

    def poll(self) -> None:
        """Detect a suspended process. Each node's thread enforces its own timeout."""
        self._timeout_clock.check_suspension()

    def gradient(self, node_round: NodeRound) -> bool:
        """Compute a node's gradient on its actor, replacing a dead actor first.

        After a timeout, retry with a new actor and a longer timeout, because a slow network can
        recover. A timeout counts as a failure only if all remaining nodes are unresponsive.
        """
        node, health = node_round.node, self._healths[node_round.node]
        while True:
            if self._dead[node]:
                self._raise_if_stopped(node)
                self._replace_actor(node)
            call = (
                self._actors.actors[node]
                .compute.remote(node_round, self._read_models[node])
                .future()
            )
            if self._await_gradient(node, call):
                health.n_timeouts = 0
                return bool(self._get_result(node, call))
            error = TimeoutError(f"no answer within {health.timeout:.3g} s")
            health.record_timeout(health.timeout)
            self._dead[node] = True
            remaining = np.flatnonzero(np.isinf(self._failed_at))
            if all(self._healths[index].is_unresponsive for index in remaining):
                raise error
            self._record_failure(node, str(error))
            self.ended.wait(health.retry_delay)

    def _await_gradient(self, node: int, call: Future) -> bool:
        """Wait for a node's gradient. Return False if it times out."""
        began, health = self.clock(), self._healths[node]
        while not wait([call], POLL_INTERVAL).done:
            self._raise_if_stopped(node)
            if self._timeout_clock.elapsed_since(began) > health.timeout:
                return False
        return True

    def mix(self, node_round: NodeRound) -> None:
        """Average the models of two nodes on an actor.

        The step is already logged, so it is retried after a failure.
        """
        node, neighbor = node_round.node, node_round.other
        while self._failed_step == np.inf:
            try:
                if self._dead[node]:
                    self._replace_actor(node, self._actors.get_grace_seconds(self._healths))
                average = self._actors.actors[node].average_with.options(num_returns=3)
                read, models = self._read_models[node], self._models
                local, partner, done = average.remote(
                    node_round, read, models[node], models[neighbor]
                )
                self._get_result(node, self._await_model(done.future()))
                models[neighbor], models[node], self._read_models[node] = partner, local, local
                return
            except Exception as error:
                self._record_failure(node, describe_error(error))
                # Without a replacement, other nodes would wait forever for these two locks.
                if isinstance(error, AsgradError) or self._healths[node].record_failure():
                    break
        with self.lock:
            self._failed_step = min(self._failed_step, node_round.step)
        self._end_for_lack_of_workers()

    def _await_model(self, call: Future) -> Future:
        """Wait for a Ray call that produces a model, even shortly past the end of the run."""
        if not wait([call], POLL_INTERVAL).done:
            grace = self._actors.get_grace_seconds(self._healths)
            if not self._actors.wait([call], grace=grace):
                raise AsgradError(f"no answer within {grace:.3g} s of the end of the run")
        return call

    def _get_result(self, node: int, call: Future) -> Any:
        """Return the result of a completed call, and mark the actor if it is dead or unusable."""
        try:
            return call.result()
        except Exception as error:
            if isinstance(error, self._actor_error) or is_device_error(describe_error(error)):
                self._dead[node] = True
            raise

    def _replace_actor(self, node: int, grace: float = 0.0) -> None:
        """Start a replacement actor and wait for it, up to `grace` seconds past the run's end."""
        calls = {node: self._actors.replace(node).prepare.remote().future()}
        for error in self._actors.await_ready(calls, grace).values():
            raise error
        self._dead[node] = False

    def _on_node_failed(self, node: int) -> None:
        """Record that a node has failed, and kill its actor, which may be hanging."""
        super()._on_node_failed(node)
        self._actors.kill(node)

    def _freeze(self) -> AbstractContextManager[object]:
        """Lock all nodes and fetch their current models from Ray. Return the held locks."""
        held = super()._freeze()
        self._fetch()
        return held

    def _states(self) -> list[np.ndarray | None]:
        """Return the nodes' states as last fetched from Ray's object store."""
        return self._fetched[1]

    def _fetch(self) -> None:
        """Fetch the current state of all nodes. The caller must hold their locks."""
        if not self._actors.actors:
            return  # the run has not started, or has ended
        step, states, _ = self._fetched
        try:
            if self._failed_step < np.inf:
                raise AsgradError("a pairwise averaging failed")
            if step != self.n_steps:
                refs = zip(self._models, self._read_models, strict=True)
                calls = [[ref.future() for ref in pair] for pair in refs]
                states = [
                    np.stack([self._await_model(call).result() for call in pair])
                    if self.n_steps <= left_at
                    else None
                    for pair, left_at in zip(calls, self._left_at, strict=True)
                ]
            self._fetched = self.n_steps, states, self._log.parts()
        except Exception as error:  # from Ray: a model was lost with its machine
            self._recover(describe_error(error))

    def _recover(self, reason: str) -> None:
        """End the run after Ray has lost a model.

        The run ends at the last fetched state plus the steps that the driver can recompute.
        """
        _, states, parts = self._fetched
        since = join_rows(self._log.parts())[sum(part.size for part in parts) :]
        is_step = since["other"] != LOST
        self._set_states(states)
        n_taken = self._recompute_steps(since[is_step])
        self.n_steps = self.n_arrived = self._fetched[0] + n_taken
        self._log = NodeLog([*parts, since[~is_step | (np.cumsum(is_step) <= n_taken)]])
        super()._resume(states, valid_rows(self._log.parts()))
        self._fetched = self.n_steps, super()._states(), self._log.parts()
        self.failures.append(
            f"Ray: models were lost, and recovered up to step {self.n_steps}: {reason}"
        )
        self._failed_step = np.inf
        self._end_for_lack_of_workers()

    def _recompute_steps(self, rows: np.ndarray) -> int:
        """Recompute logged steps on the driver and return how many succeeded.

        Stop before the failed step, which may be what killed the actors. Also stop after
        `wait_timeout` seconds, because the driver computes the gradients of all nodes.
        """
        first, end = self._fetched[0], time.monotonic() + self._wait_timeout
        for step, row in enumerate(rows, first):
            node, other, draw = (int(row[name]) for name in ("node", "other", "draw"))
            node_round = NodeRound(
                node, step, 0, draw, step, 0, other=other, time=float(row["done"])
            )
            if step >= self._failed_step or time.monotonic() >= end:
                return step - first
            try:
                super().gradient(node_round)
            except Exception:  # the problem needs resources that the driver lacks
                return step - first
            super().mix(node_round)
        return rows.size
