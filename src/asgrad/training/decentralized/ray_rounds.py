"""Round-based gossip on Ray: actors exchange messages directly, and the driver monitors them."""

from __future__ import annotations

from concurrent.futures import wait
from contextlib import AbstractContextManager
from typing import Any

import numpy as np

from asgrad.engine.replay.gossip_loop import NodeRound
from asgrad.engine.replay.gossip_task import NodeTask
from asgrad.errors import AsgradError, describe_error
from asgrad.methods.graphs import Network
from asgrad.training.decentralized.actor import NodeReport, RoundsActor
from asgrad.training.decentralized.actor_pool import NodeActors
from asgrad.training.decentralized.log import NO_PARTNER, ROLLBACK, valid_rows
from asgrad.training.decentralized.thread_rounds import ThreadRounds
from asgrad.training.workers import Ray
from asgrad.training.workers.ray.environment import is_device_error

_REPORT_TIMEOUT = 0.02  # seconds that `poll` waits for reports
_GRACE = 2.0  # extra seconds, so that a responsive actor reports its own timeout first


class RayRounds(ThreadRounds):
    """The driver's view of a round-based run whose nodes are Ray actors.

    The driver polls the nodes' progress. For evaluations and checkpoints it fetches their state at
    the last step that all have reached. When an actor dies, it is replaced and all nodes roll back
    to the last fetched state. All methods run in the supervisor's thread.
    """

    def __init__(
        self, task: NodeTask, network: Network, stepsize: float, seed: int, workers: Ray,
        steps: float, jobs: float,
    ):  # fmt: skip
        self._actors = NodeActors(
            RoundsActor, task, network, workers, stepsize, seed, steps, jobs, self.is_over
        )
        super().__init__(task, network, stepsize, seed, self._actors.threads, steps, jobs)
        self._reports: list[Any] = []
        """For each node, the pending Ray call that asks for its progress, or None."""
        self._requested_at = np.zeros(self.n_nodes)
        self._generation = 0
        """Incremented at every rollback, so that older messages are ignored."""

    def _resume(self, states: list[np.ndarray | None], rows: np.ndarray) -> None:
        super()._resume(states, rows)
        self._fetched = self.n_steps, states

    def start(self) -> None:
        """Start the actors, and start the rounds once all are ready."""
        self._actors.start()
        dead = self._prepare()
        self._stopwatch.start()
        if dead:
            self._roll_back(dead)
        else:
            self._start_all()

    def stop(self) -> None:
        """End the run, fetch the final state and kill the actors."""
        self._close()
        self._fetch()
        self._actors.kill_all()
        self._actors.close()

    def poll(self) -> None:
        """Collect progress reports. Nodes detect their own timeouts unless they are frozen."""
        if self._closed or not self._actors.actors:
            return
        self._timeout_clock.check_suspension()
        for node, actor in enumerate(self._actors.actors):
            if self._reports[node] is None:
                self._reports[node] = actor.report.remote(self.n_steps).future()
                self._requested_at[node] = self.clock()
        wait(self._reports, timeout=_REPORT_TIMEOUT)
        for node, future in enumerate(self._reports):
            if future.done():
                self._reports[node] = None
                if future.exception():
                    self._roll_back({node: future.exception()})
                    return
                report = future.result()
                if broken := next(filter(is_device_error, report.failures), None):
                    # The node's own retries cannot succeed in that process.
                    self._roll_back({node: RuntimeError(broken.split(": ", 2)[-1])})
                    return
                self._merge_report(node, report)
                continue
            limit = self._healths[node].timeout  # a gradient may block the entire actor
            if self._timeout_clock.elapsed_since(self._requested_at[node]) > limit + _GRACE:
                self._healths[node].record_timeout(limit)
                self._roll_back({node: TimeoutError(f"no answer within {limit:.3g} s")})
                return
        self._advance()

    def _merge_report(self, node: int, report: NodeReport) -> None:
        """Merge a node's report into the driver's log and counters."""
        if report.generation != self._generation:
            return
        for _, _, draw, started, ended, done in report.rows.tolist():
            node_round = NodeRound(node, draw // self._turns, 0, draw, 0, 0)
            self._log_job(node_round, NO_PARTNER, (started, ended), done)
            self._healths[node].record_duration(ended - started)
        self._reached_step[node], self._draws[node] = report.reached, report.draw
        self._in_flight[:, node] = report.in_flight
        self.failures += report.failures
        self.n_nonfinite += report.nonfinite
        self.too_few_workers |= report.too_few_workers
        self.error = self.error or report.error
        if report.error or report.too_few_workers or report.nonfinite:
            self._close()

    def _prepare(self) -> dict[int, BaseException]:
        """Reset all actors to the last fetched state, and return the errors of dead ones."""
        step, states = self._fetched
        self._generation += 1
        self._reports = [None] * self.n_nodes
        actors, calls = self._actors.actors, {}
        for node, actor in enumerate(actors):
            neighbors = {neighbor: actors[neighbor] for neighbor in self._inboxes[node]}
            arguments = self._generation, neighbors, step, states[node]
            calls[node] = actor.prepare.remote(*arguments).future()
        return self._actors.await_ready(calls)

    def _start_all(self) -> None:
        """Start the rounds on all actors."""
        for actor in self._actors.actors:
            actor.start_rounds.remote(self.clock())

    def _fetch(self) -> None:
        """Fetch every node's state at the last step that all nodes have reached."""
        if self._fetched[0] == self.n_steps or not self._actors.actors:
            return
        calls = [actor.state.remote(self.n_steps).future() for actor in self._actors.actors]
        grace = self._actors.get_grace_seconds(self._healths)
        limit = max(grace, *(health.extended_timeout for health in self._healths))
        self._actors.wait(calls, limit, grace)
        lost: dict[int, BaseException] = {}
        for node, call in enumerate(calls):
            if not call.done():
                self._healths[node].record_timeout(limit)
                lost[node] = TimeoutError("no answer to a request for its state")
            elif error := call.exception():
                lost[node] = error
        if lost:
            self._roll_back(lost)
            return
        self._fetched = self.n_steps, [np.asarray(call.result()) for call in calls]
        for health in self._healths:  # only saved progress counts, since a rollback repeats jobs
            health.n_timeouts = 0

    def _roll_back(self, dead: dict[int, Any]) -> None:
        """Roll back to the last fetched state, replace the dead actors and restart the rounds.

        If the run has ended, a node has failed too often or its replacement does not start in time,
        only roll back. Timeouts count only if consecutive, because a slow network can recover.
        """
        self.too_few_workers |= self._closed
        self.n_steps = self._fetched[0]
        self._reached_step[:] = self.n_steps
        self._log.add(-1, ROLLBACK, self.n_steps * self._turns, 0.0, 0.0, 0.0)
        self.n_arrived = valid_rows(self._log.parts()).size
        while dead:
            for node, error in dead.items():
                self._record_failure(node, describe_error(error))
                if self._closed:
                    continue
                health, is_late = self._healths[node], isinstance(error, TimeoutError)
                if health.is_unresponsive if is_late else health.record_failure():
                    self._end_for_lack_of_workers()
                else:
                    self._actors.replace(node)
            if self._closed:
                return
            try:
                dead = self._prepare()
            except AsgradError as error:
                self.failures.append(str(error))
                self._end_for_lack_of_workers()
                return
        self._start_all()

    def _freeze(self) -> AbstractContextManager[object]:
        """Fetch the nodes' state and return the pool's lock."""
        self._fetch()
        return self.lock

    def _states(self) -> list[np.ndarray | None]:
        """Return the nodes' states as last fetched from their actors."""
        return self._fetched[1]
