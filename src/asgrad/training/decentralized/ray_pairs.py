"""Pairs whose nodes are actors of Ray: models go from one to another, and the driver says when."""

from __future__ import annotations

import time
from contextlib import AbstractContextManager
from typing import Any

import numpy as np

from asgrad.engine.replay.gossip_loop import NodeRound
from asgrad.engine.replay.gossip_task import NodeTask
from asgrad.errors import AsgradError, describe_error
from asgrad.graphs import Network
from asgrad.training.decentralized.actor import PairsActor
from asgrad.training.decentralized.actor_pool import NodeActors
from asgrad.training.decentralized.log import LOST, NODE_LOG_DTYPE, NodeLog, valid_rows
from asgrad.training.decentralized.thread_pairs import ThreadPairs
from asgrad.training.workers import Ray


class RayPairs(ThreadPairs):
    """A thread here for each node asks its actor for gradients, and to meet others.

    Models are objects of Ray, which are never changed and outlast the actor that made them: if it
    dies, others go on to meet its node, and its heir does again what it was at. What is lost with
    a whole machine ends the run; what was done since it was looked at last is computed again here.
    """

    def __init__(
        self, task: NodeTask, network: Network, stepsize: float, seed: int, workers: Ray,
        steps: float, jobs: float,
    ):  # fmt: skip
        self._crew = NodeActors(PairsActor, task, network, workers, stepsize, seed, steps, jobs)
        super().__init__(task, network, stepsize, seed, self._crew.threads, steps, jobs)
        self._dead = np.zeros(self.n_nodes, bool)
        """Whose actors are."""
        self._torn = np.inf
        """The first step that is written down and was not taken, since its nodes could not meet."""
        self._patience = workers.wait_timeout
        self._models: list[Any] = []
        """The newest model of each, as Ray's reference to it."""
        self._read_models: list[Any] = []
        """Where each takes its gradient."""
        self._known = self.n_steps, super()._states(), self._log.parts()

    def _resume(self, states: list[np.ndarray | None], rows: np.ndarray) -> None:
        """See `Team`."""
        super()._resume(states, rows)
        self._known = self.n_steps, states, self._log.parts()

    def start(self) -> None:
        """Start the actors, and let the nodes begin once all are ready."""
        ray = self._crew.start()
        self._died = ray.exceptions.RayActorError
        there = [np.zeros((2, 1, 1)) if state is None else state for state in self._known[1]]
        self._models = [ray.put(state[0]) for state in there]
        self._read_models = [ray.put(state[1]) for state in there]
        each = zip(self._crew.actors, self._crew.problems, strict=True)
        calls = [actor.prepare.remote(problem).future() for actor, problem in each]
        self._dead[list(self._crew.await_ready(calls))] = True
        super().start()

    def stop(self) -> None:
        """End the run here, once those that meet are done, and the actors."""
        self._close()
        with self._freeze():
            self._crew.kill_all()
        super().stop()
        self._crew.close()

    def gradient(self, turn: NodeRound) -> bool:
        """See `Team`."""
        node = turn.node
        if self._dead[node]:
            self._raise_if_stopped(node)
            self._busy_since[node] = np.inf  # the start of an actor has a deadline of its own
            try:
                self._have_heir(node)
            finally:
                self._busy_since[node] = self.clock()
        found = self._crew.actors[node].compute.remote(turn, self._read_models[node])
        return bool(self._answer(node, found))

    def mix(self, turn: NodeRound) -> None:
        """See `Team`. That they meet is written down, so that an heir must do it if need be."""
        node, other = turn.node, turn.other
        while self._torn == np.inf:
            try:
                if self._dead[node]:
                    self._have_heir(node)
                meet = self._crew.actors[node].average_with.options(num_returns=3)
                read, models = self._read_models[node], self._models
                mine, theirs, done = meet.remote(turn, read, models[node], models[other])
                self._answer(node, done)
                models[other], models[node], self._read_models[node] = theirs, mine, mine
                return
            except Exception as error:
                self._record_failure(node, describe_error(error))
                # Where no heir can start others would wait in vain for both nodes.
                if isinstance(error, AsgradError) or self._records[node].record_failure():
                    break
        with self.lock:
            self._torn = min(self._torn, turn.step)
        self.too_few_workers = True
        self._close()

    def _answer(self, node: int, ref: Any) -> Any:
        """Wait for what an actor answers."""
        try:
            return ref.future().result()
        except self._died:
            self._dead[node] = True
            raise

    def _have_heir(self, node: int) -> None:
        """Start another actor for a node, and wait until it is ready."""
        actor, problem = self._crew.replace(node), self._crew.problems[node]
        for error in self._crew.await_ready([actor.prepare.remote(problem).future()]).values():
            raise error
        self._dead[node] = False

    def _leave(self, node: int) -> None:
        """See `Team`; its actor may hang."""
        super()._leave(node)
        self._crew.kill(node)

    def _freeze(self) -> AbstractContextManager[Any]:
        """See `Team`."""
        held = super()._freeze()
        self._fetch()
        return held

    def _states(self) -> list[np.ndarray | None]:
        """See `Team`."""
        return self._known[1]

    def _fetch(self) -> None:
        """Know what all nodes have now; whoever asks holds their locks."""
        if not self._crew.actors:
            return  # nothing has begun, or all is over
        step, states, _ = self._known
        try:
            if self._torn < np.inf:
                raise AsgradError("a meeting could not be held")
            if step != self.n_steps:
                refs = zip(self._models, self._read_models, strict=True)
                calls = [[ref.future() for ref in each] for each in refs]
                states = [
                    np.stack([call.result() for call in each]) if self.n_steps <= left_at else None
                    for each, left_at in zip(calls, self._left_at, strict=True)
                ]
            self._known = self.n_steps, states, self._log.parts()
        except Exception as error:  # of Ray: a model is lost with its machine
            self._go_back(describe_error(error))

    def _go_back(self, why: str) -> None:
        """End the run with what is known, and what can be computed again since."""
        _, states, parts = self._known
        since = np.concatenate([np.empty(0, NODE_LOG_DTYPE), *self._log.parts()])[sum(p.size for p in parts) :]
        met = since["other"] != LOST
        self._set_states(states)
        n_taken = self._take_again(since[met])
        self.n_steps = self.n_arrived = self._known[0] + n_taken
        self._log = NodeLog([*parts, since[~met | (np.cumsum(met) <= n_taken)]])
        super()._resume(states, valid_rows(self._log.parts()))
        self._known = self.n_steps, super()._states(), self._log.parts()
        self.failures.append(f"Ray: models are lost, and known up to step {self.n_steps}: {why}")
        self.too_few_workers, self._torn = True, np.inf
        self._close()

    def _take_again(self, rows: np.ndarray) -> int:
        """Take steps here from what is known, as they are written down; return how many.

        Not the one that was not taken, which may have killed actors, nor what came after it; and no
        more than there is patience for, since all nodes' gradients are computed here.
        """
        first, end = self._known[0], time.monotonic() + self._patience
        for step, row in enumerate(rows, first):
            node, other, draw = (int(row[name]) for name in ("node", "other", "draw"))
            turn = NodeRound(node, step, 0, draw, step, 0, other=other, moment=float(row["done"]))
            if step >= self._torn or time.monotonic() >= end:
                return step - first
            try:
                super().gradient(turn)
            except Exception:  # it needs what is not here
                return step - first
            super().mix(turn)
        return rows.size
