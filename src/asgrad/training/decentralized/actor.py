"""A node in a process of its own, as Ray runs it; it tells its neighbours itself."""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np

from asgrad.engine.replay.gossip_loop import NodeRound
from asgrad.engine.replay.gossip_task import make_training_task
from asgrad.errors import describe_error
from asgrad.graphs import Network
from asgrad.problems import Problem
from asgrad.recipes import Recipe
from asgrad.training.decentralized.base import NodePool
from asgrad.training.decentralized.log import NODE_LOG_DTYPE
from asgrad.training.decentralized.thread_pairs import ThreadPairs
from asgrad.training.decentralized.thread_rounds import MESSAGE_READY, ThreadRounds
from asgrad.training.workers import Threads
from asgrad.training.workers.base import Stopwatch
from asgrad.training.workers.ray.actor import MAX_INLINE_BYTES
from asgrad.training.workers.ray.connection import import_ray


class NodeConfig(NamedTuple):
    """What all nodes are to do."""

    recipe: Recipe
    network: Network
    dtype: str
    x0: np.ndarray
    bound: dict[str, float]
    stepsize: float
    seed: int
    workers: Threads
    steps: float
    jobs: float

    def make_pool(self, kind: type[NodePool], problem: Problem, node: int) -> Any:
        """Return a team of which this node is here."""
        task = make_training_task(problem, self.recipe, self.dtype, self.x0, self.network, self.bound)
        options = self.seed, self.workers, self.steps, self.jobs
        return kind(task, self.network, self.stepsize, *options, here=[node])


class NodeReport(NamedTuple):
    """What a node has done since it was asked last."""

    generation: int
    """Which part of the run it is at: all begin a new one when one of them was lost."""
    rows: np.ndarray
    reached: int
    """The last step of which it has the model."""
    draw: int
    in_flight: np.ndarray
    """Since when, and until when, it has computed the gradient of that draw."""
    failures: list[str]
    refused: bool
    too_few_workers: bool
    error: str
    """What went wrong beside gradients, in words."""


class RoundsActor:
    """One node of a graph. Its rounds go on in a thread, while it listens to others."""

    def __init__(self, node: int, asked: NodeConfig):
        self._node, self._asked, self._part = node, asked, -1
        self._team: _Apart | None = None

    def prepare(
        self, problem: Problem, part: int, neighbours: dict[int, Any], step: int, state: np.ndarray
    ) -> None:
        """Be ready to go on from a step, with what the node had there; forget what came after."""
        if self._team is not None:
            self._team.stop()
        team = self._asked.make_pool(_Apart, problem, self._node)
        team.attach(self._node, part, neighbours, step, state)
        self._team, self._part = team, part

    def start_rounds(self, seconds: float) -> None:
        """Begin, so many seconds after the run did."""
        assert self._team is not None
        self._team.start_rounds(seconds)

    def receive(self, part: int, sender: int, side: int, told: np.ndarray | bytes) -> None:
        """Listen to a neighbour, unless it speaks of what does not count any more."""
        if part == self._part and self._team is not None:
            self._team.receive(sender, side, told)

    def report(self, step: int) -> NodeReport:
        """Say what was done; all nodes have come to this step."""
        assert self._team is not None
        return self._team.report(step)

    def state(self, step: int) -> np.ndarray:
        """Return what the node told and kept at a step to which all have come."""
        assert self._team is not None
        return self._team.kept(step)


class _Apart(ThreadRounds):
    """The rounds of one node; its neighbours' halves of `blocks.told` are filled as they speak."""

    def attach(
        self, node: int, part: int, neighbours: dict[int, Any], step: int, state: np.ndarray
    ) -> None:
        """Take a node's place, at a step."""
        n_told = self.method.n_sent
        self._node, self._part, self._is_known = node, part, False
        self._actors = neighbours  # in older Rays a method holds its actor weakly
        # Events of every call, for Ray's dashboard, would cost more than a small model.
        self._hearers = [
            other.receive.options(enable_task_events=False) for other in neighbours.values()
        ]
        self.n_steps = step
        self.blocks.messages[0, node], self.blocks.own[node] = state[:n_told], state[n_told:]
        self._resume([state if i == node else None for i in range(self.n_nodes)], np.empty(0, NODE_LOG_DTYPE))
        self.warm_up(node)

    def start_rounds(self, seconds: float) -> None:
        """Begin."""
        self._stopwatch = Stopwatch(seconds)
        self._threads[self._node].start()

    def receive(self, sender: int, side: int, told: np.ndarray | bytes) -> None:
        """Put what a neighbour has told where the node will look for it."""
        halves = self.blocks.messages[:, sender]
        if isinstance(told, bytes):
            encoder: Any = self.task.parts.encoder
            change = encoder.unpack(told, halves.shape[2], self.task.dtype)
            halves[side, 0] = halves[1 - side, 0] + change
        else:
            halves[side] = told
        self._inboxes[self._node][sender].put(MESSAGE_READY)

    def kept(self, step: int) -> np.ndarray:
        """Return what it had at a step."""
        with self.lock:
            found = self._saved_states[step][self._node]
        assert found is not None
        return found

    def report(self, step: int) -> NodeReport:
        """See `RoundsActor`."""
        self.poll()
        with self.lock:
            for old in [each for each in self._saved_states if each < step]:
                del self._saved_states[old]
            node, failures = self._node, self.failures
            self.failures = []
            return NodeReport(
                self._part, self._log.take(), int(self._reached[node]), int(self._draws[node]),
                self._in_flight[:, node].copy(), failures, self.n_refused > 0, self.too_few_workers,
                describe_error(self.error) if self.error else "",
            )  # fmt: skip

    def _send(self, node: int, side: int) -> None:
        """Tell the neighbours, wherever they are."""
        told: Any = self._said(node, side)
        if (len(told) if isinstance(told, bytes) else told.nbytes) > MAX_INLINE_BYTES:  # once for all
            told = import_ray().put(told)
        for hear in self._hearers:
            hear.remote(self._part, node, side, told)

    def _said(self, node: int, side: int) -> np.ndarray | bytes:
        """Return what a node tells; once its neighbours know that, the code of what has changed."""
        encoder, was_known, self._is_known = self.task.parts.encoder, self._is_known, True
        if was_known and encoder is not None and encoder.sends_codes:
            _, space = self._workspaces[node]  # where mixing has left the change, as it is encoded
            return encoder.pack(space.gradient, space.encoder_scratch)
        return self.blocks.messages[side, node]

    def _advance(self) -> None:
        """How far all have come is not known here."""

    def _can_drop(self, node: int) -> bool:
        """Nor would its neighbours know that it is gone."""
        return False


class PairsActor:
    """One node that meets others. It keeps nothing that its heir could not make anew."""

    def __init__(self, node: int, asked: NodeConfig):
        self._node, self._asked = node, asked
        self._draw = -1
        """Which gradient it has."""

    def prepare(self, problem: Problem) -> None:
        """Be ready for what follows."""
        self._team = self._asked.make_pool(ThreadPairs, problem, self._node)
        self._team.warm_up(self._node)

    def compute(self, turn: NodeRound, x: np.ndarray) -> bool:
        """Compute a gradient at a model; say whether it is finite."""
        self._team.blocks.own[self._node, 0] = x
        self._draw = turn.draw
        return bool(self._team.gradient(turn))

    def average_with(
        self, turn: NodeRound, x: np.ndarray, mine: np.ndarray, theirs: np.ndarray
    ) -> tuple[np.ndarray, np.ndarray, bool]:
        """Meet a node, then step by the gradient at x; return both models, and that it is done."""
        if self._draw != turn.draw:  # whoever had it is dead
            self.compute(turn, x)
        models = self._team.blocks.messages[0, :, 0]
        models[turn.other], models[self._node] = theirs, mine
        self._team.mix(turn)
        return models[self._node].copy(), models[turn.other].copy(), True
