"""Driver-side management of the Ray actors of a decentralized run."""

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

_THREAD_OPTIONS = (
    "n_workers",
    "slowdown",
    "timeout_factor",
    "min_timeout",
    "first_deadline",
    "restarts",
)


class NodeActors:
    """One Ray actor per node. Any thread may replace an actor.

    Parameters
    ----------
    kind : type
        Actor class, constructed from a node index and a `NodeConfig`.
    task : NodeTask
        The problem and the compiled update rules.
    network : Network
        The graph. It is sent to the actors because an edge file may exist only on the driver.
    workers : Ray
        Cluster address, resources and timeouts.
    stepsize, seed, steps, jobs
        See `NodePool`.
    """

    def __init__(
        self, kind: type, task: NodeTask, network: Network, workers: Ray, stepsize: float,
        seed: int, steps: float, jobs: float,
    ):  # fmt: skip
        self.threads = Threads(**{name: getattr(workers, name) for name in _THREAD_OPTIONS})
        """The thread options that correspond to the Ray options."""
        self._kind, self._ray, self._problem = kind, workers, task.problem
        self.n_nodes = n = task.problem.n_workers
        recipe: Any = task.parts
        options = stepsize, seed, self.threads, steps, jobs
        self._config = NodeConfig(recipe, network, task.dtype, task.x0, dict(task.bound), *options)
        self._options = [workers.actor_options(node, n) for node in range(n)]
        self._connection: Connection | None = None
        self._lock = threading.Lock()
        self.actors: list[Any] = []
        self.problems: list[Any] = []
        """References to each node's shard of the problem in Ray's object store."""

    def start(self) -> Any:
        """Connect to Ray, start all actors and return the `ray` module."""
        ray = import_ray()
        cpus = sum(options["num_cpus"] for options in self._options)
        self._connection = connect(ray, self._ray.address, cpus)
        self.problems = put_problems(ray, self._problem)
        self.actors = [self._start_actor(node) for node in range(self.n_nodes)]
        return ray

    def _start_actor(self, node: int) -> Any:
        """Return a new actor for a node."""
        assert self._connection is not None
        actor_class = self._connection.ray.remote(self._kind).options(**self._options[node])
        return actor_class.remote(node, self._config)

    def replace(self, node: int) -> Any:
        """Kill a node's actor, if it is still alive, and return its replacement."""
        with self._lock:
            if not self.actors:
                raise AsgradError("Ray: cannot replace an actor after the run has ended.")
            self.kill(node)
            self.actors[node] = self._start_actor(node)
            return self.actors[node]

    def kill(self, node: int) -> None:
        """Kill a node's actor, which makes its pending calls fail."""
        assert self._connection is not None
        self._connection.ray.kill(self.actors[node])

    def await_ready(self, calls: Sequence[Future]) -> dict[int, BaseException]:
        """Wait for the actors' `prepare` calls, and return the errors of dead actors by position.

        Raises
        ------
        AsgradError
            If an actor is not ready in time or cannot use the problem.
        """
        assert self._connection is not None
        wait_timeout, ray = self._ray.start_deadline, self._connection.ray
        if wait(calls, timeout=min(wait_timeout, MAX_WAIT)).not_done:
            raise AsgradError(
                f"Ray: not all {self.n_nodes} workers were ready within {wait_timeout:g} s, "
                "and a decentralized method needs all of them. Use fewer workers or a longer "
                "start_deadline."
            )
        failed = {node: error for node, call in enumerate(calls) if (error := call.exception())}
        for error in failed.values():
            if isinstance(error, ray.exceptions.RayTaskError):
                raise AsgradError(f"Ray: a worker could not start: {describe_error(error)}.")
        return failed

    def kill_all(self) -> None:
        """Kill all actors and prevent replacements."""
        with self._lock:
            for node in range(len(self.actors)):
                self.kill(node)
            self.actors, self.problems = [], []

    def close(self) -> None:
        """Disconnect from Ray. No thread may still be waiting for a result."""
        if self._connection is not None:
            self._connection.close()
        self._connection = None
