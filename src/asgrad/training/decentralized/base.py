"""The threads of a run without a server: what those that go by rounds and those in pairs share."""

from __future__ import annotations

import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, suppress
from typing import Any

import numpy as np

from asgrad.engine.replay.gossip_loop import NodeBuffers, NodeRound
from asgrad.engine.replay.gossip_plan import NodePlan
from asgrad.engine.replay.gossip_task import NodeTask
from asgrad.engine.simulation.gossip_trace import GossipRecord, make_gossip_tables
from asgrad.errors import describe_error
from asgrad.graphs import Network
from asgrad.kernels.random import Purpose, stream_key
from asgrad.kernels.vectors import is_finite
from asgrad.problems.base import CompiledProblem
from asgrad.trace.tables import Absences, Tables
from asgrad.training.decentralized.log import ROLLBACK, LOST, NodeLog, valid_rows
from asgrad.training.workers import Threads
from asgrad.training.workers.base import (
    NOT_FINITE,
    TimeoutClock,
    Job,
    FailurePolicy,
    WorkerHealth,
    Stopwatch,
    format_failure,
    worker_buffers,
)
from asgrad.training.workers.threads import SleepSchedule, join_at_exit

_SHOWN = 100  # failures that are kept in words
_PATIENCE = 0.5  # seconds that the end of a run waits for threads


class NodeStopped(Exception):
    """The run is over, or has given the node up."""


class NodePool(ABC):
    """Threads that have a model each, for one run.

    Parameters
    ----------
    task : NodeTask
        What they compute.
    network : Network
        Who talks to whom.
    stepsize : float
    seed : int
    workers : Threads
        How long they sleep, and how often one may fail.
    steps, jobs : float
        When nodes stop by themselves: after so many steps, or gradients.
    here : sequence of int, optional
        Which nodes are in this process, by default all. Memory of others is asked for and not
        touched, so that only what they tell takes some.
    """

    def __init__(
        self, task: NodeTask, network: Network, stepsize: float, seed: int, workers: Threads,
        steps: float, jobs: float, here: Sequence[int] | None = None,
    ):  # fmt: skip
        self.task, self.network = task, network
        self.method, self.n_nodes = task.method, network.n_nodes
        self.rules: Any = task.rules  # a `NodeRules`
        self.n_steps, self.n_arrived, self.n_refused = 0, 0, 0
        self.failures: list[str] = []
        """Why gradients have failed, in words."""
        self.error: BaseException | None = None
        """What has ended the run but a gradient: raised by a callback, for instance."""
        self.on_step: Callable[[int, float], None] | None = None
        self.on_arrival: Callable[[Job], None] | None = None
        """Both as of `train`."""
        self.too_few_workers = False
        """Whether a node is gone, and the others cannot go on without it."""
        self.ended = threading.Event()
        """Set once the run is over, whatever the reason."""
        self.lock = threading.RLock()
        """Held by whoever writes down what a node has done."""
        self._failed_at = np.full(self.n_nodes, np.inf)
        self._log = NodeLog()
        self._closed, self._steps, self._jobs = False, steps, jobs
        self._seed = seed
        self._compute, self._mix = task.get_node_phases()
        self._calls, self._key = task.calls(), stream_key(seed, Purpose.GRADIENT)
        self._local_nodes = range(self.n_nodes) if here is None else here
        self.blocks: NodeBuffers = task.blocks(np.array([stepsize]), self._local_nodes)
        """What the nodes tell, and what they keep to themselves."""
        self._workspaces = {node: self._space() for node in self._local_nodes}
        self._pauses = SleepSchedule(workers, self.n_nodes, seed)
        limits = FailurePolicy.of(workers)
        limits.check_workers(self.n_nodes)
        self._records = [WorkerHealth(limits) for _ in range(self.n_nodes)]
        self._busy_since = np.full(self.n_nodes, np.inf)
        self._in_flight = np.full((2, self.n_nodes), np.inf)
        """Since when each node computes the gradient that it has, and until when it did."""
        self._draws = np.zeros(self.n_nodes, np.int64)
        """Which that is."""
        self._stopwatch, self._end_time = Stopwatch(0.0), np.inf
        self._while_awake = TimeoutClock(self.clock)
        self._threads = [
            threading.Thread(target=self._run, args=(node,), daemon=True, name=f"asgrad-{node}")
            for node in range(self.n_nodes)
        ]

    def _space(self) -> tuple[NodePlan, NodeBuffers]:
        """Return plan and working space of one node; the models are all nodes'."""
        blocks, plan = self.blocks, self.task.plan
        scratch, picks = worker_buffers(self.task.problem, self.task.dtype)
        names = "stepsizes", "down", "gradient", "encoder_scratch"
        alike = [getattr(blocks, name) for name in names]
        own = {name: np.zeros(x.shape, x.dtype) for name, x in zip(names, alike, strict=True)}
        space = blocks._replace(scratch=scratch, picks=picks, **own)
        return plan, space  # type: ignore[return-value]  # a task's plan may be of two kinds

    def warm_up(self, node: int = 0) -> None:
        """Compute a gradient, and mix very little, before the clock starts: kernels are compiled or
        loaded by it."""
        _, space = self._workspaces[node]
        x = np.ascontiguousarray(self.blocks.messages[0, node, 0])
        self.task.problem.kernels().gradient(
            *self.task.packed, x, node, 0, self._key, space.gradient, space.scratch, space.picks
        )
        is_finite(space.gradient)
        if isinstance(self.task.problem, CompiledProblem) or self.task.parts.encoder:
            return  # there is nothing left to compile; an encoder takes vectors of the model's size
        plan, number = self.task.plan, np.zeros((1, 1), self.task.dtype)
        told, own = (np.zeros((*x.shape[:-2], 1, 1), x.dtype) for x in (space.messages, space.own))
        small: Any = space._replace(messages=told, own=own, gradient=number)
        met = node if self.method.in_pairs else -1
        turn = NodeRound(node, 0, 0, 0, 0, 0, other=met, moment=0.0)
        self._mix(self._calls, self.task.packed, self._key, plan, self.rules, small, turn)
        if self.method.tells_late:
            self._calls.rule(
                self.rules.numbers, 0, self.rules.turns, small.down, told[0, node], told[0, node],
                own[node], number,
            )  # fmt: skip

    @abstractmethod
    def _work(self, node: int) -> None:
        """Be a node until the run ends."""

    @abstractmethod
    def _leave(self, node: int) -> None:
        """Let a node's neighbours know that it is gone."""

    @abstractmethod
    def _wake(self) -> None:
        """Wake the nodes that wait for one another: the run is over."""

    @abstractmethod
    def _freeze(self) -> AbstractContextManager[Any]:
        """Keep all nodes from changing what `_states` returns."""

    @abstractmethod
    def _states(self) -> list[np.ndarray | None]:
        """Return what every node had told and kept at x_{n_steps}, (n_told + n_own, dim, 1); None
        of one that was gone. Nobody changes it any more."""

    @abstractmethod
    def _build_record(self, rows: np.ndarray, end: float, why: str) -> GossipRecord:
        """Return what the run was, from the rows of its log."""

    @abstractmethod
    def _resume(self, state: list[np.ndarray | None], rows: np.ndarray) -> None:
        """Go on from there: the rows that count of what nodes have done until then."""

    def restore(self, state: dict[str, np.ndarray], logs: list[np.ndarray], seconds: float) -> None:
        """Take the place of a team whose `state` and logs were taken after so many seconds."""
        self._stopwatch, self.n_steps = Stopwatch(seconds), int(state["step"][0])
        self._log = NodeLog(logs)
        if not self.method.in_pairs:
            self._log.add(-1, ROLLBACK, self.n_steps * self.rules.turns, 0.0, 0.0, 0.0)
        rows = valid_rows(self._log.parts())
        lost = rows[rows["other"] == LOST]
        self._failed_at[lost["node"]] = lost["done"]
        self.n_arrived = rows.size - lost.size
        there = state["there"].tolist()
        states = [
            x if is_there else None for x, is_there in zip(state["nodes"], there, strict=True)
        ]
        self._set_states(states)
        self._resume(states, rows)

    def _set_states(self, states: list[np.ndarray | None]) -> None:
        """Give the nodes what they had."""
        n_told = self.method.n_sent
        for node, found in enumerate(states):
            if found is not None:
                self.blocks.messages[0, node], self.blocks.own[node] = found[:n_told], found[n_told:]

    def clock(self) -> float:
        """Return the seconds since the start, or those of the whole run once it is over."""
        return min(self._stopwatch(), self._end_time)

    def start(self) -> None:
        """Let the nodes begin."""
        self._stopwatch.start()
        for thread in self._threads:
            thread.start()

    def stop(self) -> None:
        """End the run here; threads that hang are left to themselves."""
        self._close()
        self._wake()
        until = time.monotonic() + _PATIENCE
        for thread in self._threads:
            if thread.ident is not None:
                thread.join(timeout=max(0.0, until - time.monotonic()))
                join_at_exit([thread], self._records)

    def pause(self) -> bool:
        """Keep the run as it is for a moment: then `unpause` must follow."""
        self._holding = self._freeze()
        self._holding.__enter__()
        return True

    def unpause(self) -> None:
        """Let it go on."""
        self._holding.__exit__(None, None, None)

    def look(self) -> tuple[int, np.ndarray]:
        """Return the step and the mean of the models, (dim, 1), as they are now."""
        with self._freeze():
            step, states = self.n_steps, self._states()
        place = self.method.n_sent if self.method.tells_changes else 0
        models = [state[place] for state in states if state is not None]
        mean = np.zeros_like(models[0])
        for model in models:  # in the order and with the rounding of a replay
            mean += model
        return step, mean / len(models) if len(models) > 1 else mean

    def state(self) -> dict[str, np.ndarray]:
        """Return what `restore` needs beside the logs, while the run is kept as it is."""
        states = self._states()
        nothing = np.zeros((self.method.n_sent + self.method.n_own, *self.blocks.gradient.shape))
        found = [nothing if state is None else state for state in states]
        return {
            "nodes": np.array(found, self.task.dtype),
            "there": np.array([state is not None for state in states], np.int8),
            "models": self.look()[1][None],
            "step": np.array([self.n_steps]),
        }

    @property
    def absences(self) -> Absences:
        """Who is gone, and since when."""
        gone = np.argsort(self._failed_at, kind="stable")[: np.isfinite(self._failed_at).sum()]
        return Absences(gone.astype(np.int32), self._failed_at[gone], np.full(gone.size, np.nan))

    @property
    def logs(self) -> list[np.ndarray]:
        """What stands in the log."""
        with self.lock:
            return self._log.parts()

    @property
    def n_logged(self) -> int:
        """How many rows that has."""
        return self._log.size

    def tables(self, end: float, why: str) -> Tables:
        """Return the run's tables, once it is over."""
        played = self._build_record(valid_rows(self.logs), end, why)
        return make_gossip_tables(played, self.n_nodes, self.rules.turns, self.absences)

    def poll(self) -> None:
        """Give up the nodes whose gradients take too long."""
        self._while_awake.look()
        for node in np.flatnonzero(np.isfinite(self._busy_since)).tolist():
            limit = self._records[node].timeout
            if self._while_awake.after(self._busy_since[node]) > limit:
                self._drop_node(node, f"no answer within {limit:.3g} s")

    def compute(self, turn: NodeRound) -> tuple[float, float]:
        """Compute a node's gradient, anew where that fails; return since when, and until when."""
        node, record = turn.node, self._records[turn.node]
        started = self.clock()
        self._in_flight[:, node], self._draws[node] = (started, np.inf), turn.draw
        while True:
            began = self._busy_since[node] = self.clock()
            try:
                finite = self.gradient(turn)
                pause = self._pauses.after(node, turn.draw, began, self.clock() - began)
                break
            except BaseException as error:  # whatever a user's problem raises, sys.exit() as well
                if record.record_failure():
                    self._drop_node(node, describe_error(error))
                self._raise_if_stopped(node)
                self._record_failure(node, describe_error(error))
        if pause > 0:
            self.ended.wait(pause)
        with self.lock:  # else somebody may be giving it up
            self._raise_if_stopped(node)
            self._busy_since[node] = np.inf
        if not finite:
            self._stop_on_nonfinite(node)
        ended = self.clock()
        record.durations.append(ended - began)
        self._in_flight[1, node] = ended
        return started, ended

    def gradient(self, turn: NodeRound) -> bool:
        """Compute a node's gradient once; say whether it is finite."""
        self._call(self._compute, turn)
        return is_finite(self._workspaces[turn.node][1].gradient)

    def mix(self, turn: NodeRound) -> None:
        """Let a node mix what it has with what others have, and step."""
        self._call(self._mix, turn)

    def _call(self, half: Callable[..., None], turn: NodeRound) -> None:
        """Compute one of the halves of a turn."""
        plan, blocks = self._workspaces[turn.node]
        half(self._calls, self.task.packed, self._key, plan, self.rules, blocks, turn)

    def _log_job(self, turn: NodeRound, other: int, times: tuple[float, float], now: float) -> None:
        """Write down what a node has done, at the model of turn.step, and whom it met."""
        node, draw = turn.node, turn.draw
        self._log.add(node, other, draw, *times, now)
        if self.on_arrival:
            job = Job(self.n_arrived, node, turn.step, draw, times[0], times[0], times[1], now)
            self._run_callback(self.on_arrival, job)
        self.n_arrived += 1

    def _run_callback(self, callback: Callable[..., None] | None, *said: Any) -> None:
        """Call somebody back; what is raised there ends the run."""
        if callback is None:
            return
        try:
            callback(*said)
        except BaseException as error:
            self.error = self.error or error
            self._close()

    def _raise_if_stopped(self, node: int) -> None:
        """Raise if there is nothing more to do for a node."""
        if self._closed or self._failed_at[node] < np.inf:
            raise NodeStopped

    def _stop_on_nonfinite(self, node: int) -> None:
        """End the run, whose models a gradient with NaN or infinity would have spoilt."""
        with self.lock:
            self._raise_if_stopped(node)
            self.n_refused += 1
            self._record_failure(node, NOT_FINITE)
            self._close()
        raise NodeStopped

    def _drop_node(self, node: int, why: str) -> None:
        """Go on without a node, or end the run where the others cannot."""
        with self.lock:
            if self._closed or self._busy_since[node] == np.inf:
                return
            self._record_failure(node, why)
            if not self._can_drop(node):
                self.too_few_workers = True
                self._close()
                return
            self._failed_at[node] = now = self.clock()
            self._busy_since[node] = np.inf
            self._log.add(node, LOST, self._draws[node], self._in_flight[0, node], np.inf, now)
            self._leave(node)

    def _can_drop(self, node: int) -> bool:
        """Say whether the others can go on without a node: they must still be connected."""
        from scipy.sparse.csgraph import connected_components

        there = np.isinf(self._failed_at)
        there[node] = False
        schedule = self.task.parts.schedule  # in rounds nobody knows how many gradients others used
        counts = schedule is not None and getattr(schedule, "by", "") != "steps"
        counts &= not self.method.in_pairs
        if not (self.method.fault_tolerant and there.any()) or counts:
            return False
        parts = self.network.matrix[there][:, there]
        return bool(connected_components(parts, directed=False, return_labels=False) == 1)

    def _record_failure(self, node: int, why: str) -> None:
        """Remember in words what went wrong."""
        if len(self.failures) < _SHOWN:
            self.failures.append(format_failure(node, int(self._draws[node]), why))

    def _close(self) -> None:
        """Have nothing more count."""
        with self.lock:
            if not self._closed:
                self._end_time, self._closed = self.clock(), True
        self.ended.set()

    def _run(self, node: int) -> None:
        """Be one of the threads."""
        if self._failed_at[node] < np.inf:  # before the checkpoint from which the run goes on
            return
        try:
            with np.errstate(all="ignore"), suppress(NodeStopped):
                self._work(node)
        except BaseException as error:  # raised again where the run was started
            self.error = self.error or error
            self._close()
