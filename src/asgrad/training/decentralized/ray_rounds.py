"""Nodes that are actors of Ray: they talk to one another, and the driver looks at them."""

from __future__ import annotations

from concurrent.futures import wait
from contextlib import AbstractContextManager
from typing import Any

import numpy as np

from asgrad.engine.replay.gossip_loop import NodeRound
from asgrad.engine.replay.gossip_task import NodeTask
from asgrad.errors import AsgradError, describe_error
from asgrad.graphs import Network
from asgrad.training.decentralized.actor import RoundsActor, NodeReport
from asgrad.training.decentralized.actor_pool import NodeActors
from asgrad.training.decentralized.log import NO_PARTNER, ROLLBACK, valid_rows
from asgrad.training.decentralized.thread_rounds import ThreadRounds
from asgrad.training.workers import Ray

_ANSWER = 0.02  # seconds that a look waits for reports
_GRACE = 2.0  # seconds by which a node that can speak says first that it is late
_LAST_WORDS = 10.0  # seconds within which a node must say what it has


class RayRounds(ThreadRounds):
    """What the driver knows of a run whose nodes are elsewhere.

    It asks them now and then how far they are, and at evaluations and checkpoints for all that they
    have at the last step to which all have come. When an actor dies another takes its place, and
    all go on from what was asked for last. Everything here is done by the thread that watches.
    """

    def __init__(
        self, task: NodeTask, network: Network, stepsize: float, seed: int, workers: Ray,
        steps: float, jobs: float,
    ):  # fmt: skip
        self._crew = NodeActors(RoundsActor, task, network, workers, stepsize, seed, steps, jobs)
        super().__init__(task, network, stepsize, seed, self._crew.threads, steps, jobs)
        self._reports: list[Any] = []
        """What each was asked for and has not answered yet, and since when."""
        self._asked_at = np.zeros(self.n_nodes)
        self._part = 0
        """All begin a new one when an actor was lost."""

    def _resume(self, states: list[np.ndarray | None], rows: np.ndarray) -> None:
        """See `Team`."""
        super()._resume(states, rows)
        self._known = self.n_steps, states

    def start(self) -> None:
        """Start the actors, and let them begin once all are ready."""
        self._crew.start()
        dead = self._prepare()
        self._stopwatch.start()
        if dead:
            self._lost(dead)
        else:
            self._go()

    def stop(self) -> None:
        """End the run here, and the actors."""
        self._close()
        self._fetch()
        self._crew.kill_all()
        self._crew.close()

    def poll(self) -> None:
        """Hear how far the nodes are; they find out themselves who hangs, unless it is frozen."""
        if self._closed or not self._crew.actors:
            return
        self._while_awake.look()
        for node, actor in enumerate(self._crew.actors):
            if self._reports[node] is None:
                self._reports[node] = actor.report.remote(self.n_steps).future()
                self._asked_at[node] = self.clock()
        wait(self._reports, timeout=_ANSWER)
        for node, future in enumerate(self._reports):
            if future.done():
                self._reports[node] = None
                if future.exception():
                    self._lost({node: future.exception()})
                    return
                self._read(node, future.result())
                continue
            limit = self._records[node].timeout  # of a gradient that lets nobody speak
            if self._while_awake.after(self._asked_at[node]) > limit + _GRACE:
                self._lost({node: TimeoutError(f"no answer within {limit:.3g} s")})
                return
        self._advance()

    def _read(self, node: int, report: NodeReport) -> None:
        """Take down what a node has done."""
        if report.generation != self._part:
            return
        for _, _, draw, started, ended, done in report.rows.tolist():
            turn = NodeRound(node, draw // self._turns, 0, draw, 0, 0)
            self._log_job(turn, NO_PARTNER, (started, ended), done)
            self._records[node].durations.append(ended - started)
        self._reached[node], self._draws[node] = report.reached, report.draw
        self._in_flight[:, node] = report.in_flight
        self.failures += report.failures
        self.n_refused += report.refused
        self.too_few_workers |= report.too_few_workers
        if report.error:
            self.error = AsgradError(f"Ray: worker {node} failed: {report.error}.")
        if report.error or report.too_few_workers or report.refused:
            self._close()

    def _prepare(self) -> dict[int, Any]:
        """Have all nodes ready to go on from what is known; return whose actors are dead."""
        step, states = self._known
        self._part += 1
        self._reports = [None] * self.n_nodes
        actors, problems = self._crew.actors, self._crew.problems
        calls = []
        for node, actor in enumerate(actors):
            others = {other: actors[other] for other in self._inboxes[node]}
            arguments = problems[node], self._part, others, step, states[node]
            calls.append(actor.prepare.remote(*arguments).future())
        return self._crew.await_ready(calls)

    def _go(self) -> None:
        """Let all nodes begin."""
        for actor in self._crew.actors:
            actor.start_rounds.remote(self.clock())

    def _fetch(self) -> None:
        """Ask the nodes for all that they have at the last step to which all have come."""
        if self._known[0] == self.n_steps or not self._crew.actors:
            return
        calls = [actor.state.remote(self.n_steps).future() for actor in self._crew.actors]
        wait(calls, timeout=_LAST_WORDS)
        lost = {
            node: call.exception() if call.done() else TimeoutError("no answer")
            for node, call in enumerate(calls)
            if not call.done() or call.exception()
        }
        if lost:
            self._lost(lost)
        else:
            self._known = self.n_steps, [np.asarray(call.result()) for call in calls]

    def _lost(self, dead: dict[int, Any]) -> None:
        """Go back to what is known of all nodes, and on from there with new actors for the dead.

        If the run is over, or one has died too often, only the first.
        """
        self.too_few_workers |= self._closed
        self.n_steps = self._known[0]
        self._reached[:] = self.n_steps
        self._log.add(-1, ROLLBACK, self.n_steps * self._turns, 0.0, 0.0, 0.0)
        self.n_arrived = valid_rows(self._log.parts()).size
        while dead:
            for node, error in dead.items():
                self._record_failure(node, describe_error(error))
                if self._closed:
                    continue
                if self._records[node].record_failure():
                    self.too_few_workers = True
                    self._close()
                else:
                    self._crew.replace(node)
            if self._closed:
                return
            dead = self._prepare()
        self._go()

    def _freeze(self) -> AbstractContextManager[Any]:
        """See `Team`."""
        self._fetch()
        return self.lock

    def _states(self) -> list[np.ndarray | None]:
        """See `Team`."""
        return self._known[1]
