"""Driver-side management of the Ray actors of a decentralized run."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future, wait
from dataclasses import fields
from typing import Any, NamedTuple

from asgrad.engine.replay.gossip_task import NodeTask
from asgrad.errors import AsgradError, warn
from asgrad.methods.graphs import Network
from asgrad.training.copies.samples import Sample
from asgrad.training.decentralized.actor import NodeConfig
from asgrad.training.workers import Ray, Threads
from asgrad.training.workers.ray.connection import Connection, connect, import_ray
from asgrad.training.workers.ray.environment import (
    ActorEnvironment,
    describe_setup_error,
    explain_code_mismatch,
)
from asgrad.training.workers.ray.problem_transfer import WorkerCode, put_code, take_samples
from asgrad.training.workers.timeouts import WorkerHealth

_POLL_SECONDS = 0.1  # interval between checks for the end of the run
_MIN_GRACE = 10.0  # seconds
_THREAD_OPTIONS = [option.name for option in fields(Threads) if option.name != "sleep"]


class _SetupCalls(NamedTuple):
    """The first calls of an actor. `initialize` completes as soon as its process runs."""

    initialize: Future
    configure: Future


class NodeActors:
    """One Ray actor per node. Any thread may replace an actor.

    Parameters
    ----------
    kind : type
        A subclass of `NodeActor`, constructed from a node index.
    task : NodeTask
        The problem and the compiled update rules.
    network : Network
        The graph. It is sent to the actors because an edge file may exist only on the driver.
    workers : Ray
        Cluster address, resources and timeouts.
    stepsize, seed, steps, jobs
        See `NodePool`.
    is_over : callable
        Returns True once the run should end. No wait continues for long after that.
    """

    def __init__(
        self, kind: type, task: NodeTask, network: Network, workers: Ray, stepsize: float,
        seed: int, steps: float, jobs: float, is_over: Callable[[], bool],
    ):  # fmt: skip
        self.threads = Threads(**{name: getattr(workers, name) for name in _THREAD_OPTIONS})
        """The `Threads` backend with the same timeouts, slowdowns and restarts as the Ray backend.
        """
        self._kind = kind
        self._ray = workers
        self._problem = task.problem
        self.n_nodes = n = task.problem.n_workers
        recipe: Any = task.parts
        options = stepsize, seed, self.threads, steps, jobs
        self._config = NodeConfig(
            recipe, network, task.dtype, task.x0, dict(task.constants), *options
        )
        self._options = [workers.actor_options(node, n) for node in range(n)]
        self._environments = [
            ActorEnvironment.for_actor(requested["num_gpus"]) for requested in self._options
        ]
        self._setup: dict[int, _SetupCalls] = {}
        self._replaced: set[int] = set()
        self._is_over = is_over
        self._over_at = math.inf
        self._connection: Connection | None = None
        self._lock = threading.Lock()
        self.actors: list[Any] = []
        self._code: list[Any] = []
        """References to each node's shard of the problem and the recipe in Ray's object store."""
        self._samples: list[Sample] = []

    def start(self) -> Any:
        """Connect to Ray, start all actors and return the `ray` module."""
        ray = import_ray()
        cpus = sum(options["num_cpus"] for options in self._options)
        self._connection = connect(ray, self._ray.address, cpus)
        code = WorkerCode(self._problem, self._config.recipe.encoder, config=self._config)
        self._code = put_code(ray, code)
        self._samples = take_samples(code, [options["num_gpus"] for options in self._options])
        self.actors = [self._start_actor(node) for node in range(self.n_nodes)]
        return ray

    def _start_actor(self, node: int) -> Any:
        """Return a new actor for a node."""
        assert self._connection is not None
        actor_class = self._connection.ray.remote(self._kind).options(**self._options[node])
        actor = actor_class.remote(node)
        self._setup[node] = _SetupCalls(
            actor.initialize.remote(self._environments[node]).future(),
            actor.configure.remote(self._code[node], self._samples[node]).future(),
        )
        return actor

    def replace(self, node: int) -> Any:
        """Kill a node's actor, if it is still alive, and return its replacement."""
        with self._lock:
            if not self.actors:
                raise AsgradError("Ray: cannot replace an actor after the run has ended.")
            warn(
                f"Ray: worker {node} failed or does not respond. Waiting up to "
                f"{self._ray.wait_timeout:g} s (wait_timeout) for a new actor."
            )
            self.kill(node)
            self._replaced.add(node)
            self.actors[node] = self._start_actor(node)
            return self.actors[node]

    def kill(self, node: int) -> None:
        """Kill a node's actor, which makes its pending calls fail."""
        assert self._connection is not None
        self._connection.ray.kill(self.actors[node])

    def wait(self, calls: Sequence[Future], timeout: float = math.inf, grace: float = 0.0) -> bool:
        """Wait for `calls`, and return True if all have completed.

        Give up after `timeout` seconds, or `grace` seconds after the run is over.
        """
        end = time.monotonic() + timeout
        while wait(calls, max(0.0, min(_POLL_SECONDS, end - time.monotonic()))).not_done:
            now = time.monotonic()
            if self._is_over():
                self._over_at = min(self._over_at, now)
            if now >= min(end, self._over_at + grace):
                return False
        return True

    def get_grace_seconds(self, healths: Sequence[WorkerHealth]) -> float:
        """Return the seconds that healthy actors may need to finish a step and send their state."""
        longest = max(max(health.durations.copy(), default=0.0) for health in healths)
        extended = max(health.extended_timeout for health in healths)
        return max(_MIN_GRACE, self._ray.min_timeout) + max(2 * longest, min(extended, 30.0))

    def await_ready(self, calls: dict[int, Future], grace: float = 0.0) -> dict[int, BaseException]:
        """Wait for the nodes' `prepare` calls, and return the errors of dead actors.

        `grace` is as in `wait`.

        Raises
        ------
        AsgradError
            If an actor is not ready in time or cannot use the problem.
        """
        assert self._connection is not None
        options, ray = self._ray, self._connection.ray
        for node in self._replaced.intersection(calls):
            if not self.wait([self._setup[node].initialize], options.wait_timeout, grace):
                raise self._make_timeout_error(
                    f"the cluster provided no new actor for worker {node} within "
                    f"{options.wait_timeout:g} s. Add a node or increase wait_timeout."
                )
        if not self.wait(list(calls.values()), options.start_deadline, grace):
            raise self._make_timeout_error(
                f"not all {self.n_nodes} workers were ready within {options.start_deadline:g} s, "
                "and a decentralized method needs all of them. Use fewer workers or a longer "
                "start_deadline."
            )
        dead = {}
        for node, call in calls.items():
            errors = (each.exception() for each in (*self._setup[node], call))
            error = next(filter(None, errors), None)
            if error is None:
                continue
            if mismatch := explain_code_mismatch(error):
                raise AsgradError(f"Ray: worker {node} could not start: {mismatch}")
            if isinstance(error, ray.exceptions.RayTaskError):
                reason = describe_setup_error(error, self._environments[node])
                raise AsgradError(f"Ray: a worker could not start: {reason}.")
            dead[node] = error
        return dead

    def _make_timeout_error(self, reason: str) -> AsgradError:
        """Return the error for a wait that failed for `reason`, unless the run ended first."""
        ended = "the run ended while it was waiting for a new actor."
        return AsgradError(f"Ray: {ended if self._is_over() else reason}")

    def kill_all(self) -> None:
        """Kill all actors and prevent replacements."""
        with self._lock:
            for node in range(len(self.actors)):
                self.kill(node)
            self.actors = []
            self._code = []

    def close(self) -> None:
        """Disconnect from Ray. No thread may still be waiting for a result."""
        if self._connection is not None:
            self._connection.close()
        self._connection = None
