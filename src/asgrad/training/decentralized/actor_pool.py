"""The actors of Ray that are the nodes of a run, as its driver deals with them."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from concurrent.futures import Future, wait
from typing import Any

from asgrad.engine.replay.gossip_task import NodeTask
from asgrad.errors import AsgradError, describe_error
from asgrad.graphs import Network
from asgrad.training.decentralized.actor import NodeConfig
from asgrad.training.workers import Ray, Threads
from asgrad.training.workers.base import MAX_WAIT
from asgrad.training.workers.ray.connection import Connection, connect, import_ray
from asgrad.training.workers.ray.session import put_problems

_SHARED = ("n_workers", "slowdown", "timeout_factor", "min_timeout", "first_deadline", "restarts")


class NodeActors:
    """An actor of a class for each node; any thread may replace one.

    Parameters
    ----------
    kind : type
        Of an actor, which is made of its node and an `NodeConfig`.
    task : NodeTask
    network : Network
        Sent along: a file of edges may be on the driver's machine alone.
    workers : Ray
    stepsize, seed, steps, jobs
        As of `Team`.
    """

    def __init__(
        self, kind: type, task: NodeTask, network: Network, workers: Ray, stepsize: float,
        seed: int, steps: float, jobs: float,
    ):  # fmt: skip
        self.threads = Threads(**{name: getattr(workers, name) for name in _SHARED})
        """What is asked of threads in place of actors."""
        self._kind, self._ray, self._whole = kind, workers, task.problem
        self.n_nodes = n = task.problem.n_workers
        recipe: Any = task.parts
        asked = stepsize, seed, self.threads, steps, jobs
        self._asked = NodeConfig(recipe, network, task.dtype, task.x0, dict(task.bound), *asked)
        self._options = [workers.actor_options(node, n) for node in range(n)]
        self._connection: Connection | None = None
        self._changing = threading.Lock()
        self.actors: list[Any] = []
        self.problems: list[Any] = []
        """What each node needs of the problem, in Ray's object store."""

    def start(self) -> Any:
        """Start all; return the module ray."""
        ray = import_ray()
        cpus = sum(each["num_cpus"] for each in self._options)
        self._connection = connect(ray, self._ray.address, cpus)
        self.problems = put_problems(ray, self._whole)
        self.actors = [self._new(node) for node in range(self.n_nodes)]
        return ray

    def _new(self, node: int) -> Any:
        """Return a new actor for a node."""
        assert self._connection is not None
        made = self._connection.ray.remote(self._kind).options(**self._options[node])
        return made.remote(node, self._asked)

    def replace(self, node: int) -> Any:
        """Return an heir for a node, whose actor is dead, or is killed now."""
        with self._changing:
            if not self.actors:
                raise AsgradError("Ray: the run is over.")
            self.kill(node)
            self.actors[node] = self._new(node)
            return self.actors[node]

    def kill(self, node: int) -> None:
        """Kill a node's actor; what it was asked for fails."""
        assert self._connection is not None
        self._connection.ray.kill(self.actors[node])

    def await_ready(self, calls: Sequence[Future]) -> dict[int, BaseException]:
        """Wait for a call of each node that makes it ready; return why some are dead.

        Raises
        ------
        AsgradError
            If one takes too long, or the problem cannot be used there.
        """
        assert self._connection is not None
        wait_timeout, ray = self._ray.start_deadline, self._connection.ray
        if wait(calls, timeout=min(wait_timeout, MAX_WAIT)).not_done:
            raise AsgradError(
                f"Ray: not all {self.n_nodes} workers were ready within {wait_timeout:g} s, and each "
                "needs its neighbours; take fewer, or give a longer start_deadline."
            )
        failed = {node: error for node, call in enumerate(calls) if (error := call.exception())}
        for error in failed.values():
            if isinstance(error, ray.exceptions.RayTaskError):
                raise AsgradError(f"Ray: a worker could not start: {describe_error(error)}.")
        return failed

    def kill_all(self) -> None:
        """Kill all actors, for good."""
        with self._changing:
            for node in range(len(self.actors)):
                self.kill(node)
            self.actors, self.problems = [], []

    def close(self) -> None:
        """Leave Ray, once nobody waits for an answer."""
        if self._connection is not None:
            self._connection.close()
        self._connection = None
