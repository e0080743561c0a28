"""The decentralized runtime, in which each worker keeps a local model and gossips."""

from __future__ import annotations

from typing import cast

import numpy as np

from asgrad._base.system import check_memory
from asgrad.engine.replay.gossip_task import estimate_node_bytes, make_training_task
from asgrad.errors import ArgumentTypeError, AsgradError
from asgrad.methods.gossip import Gossip
from asgrad.methods.gossip.base import get_network
from asgrad.problems import CompiledProblem
from asgrad.trace import Trace
from asgrad.training.decentralized.log import NODE_LOG_DTYPE
from asgrad.training.decentralized.node_pool import NodePool
from asgrad.training.decentralized.ray_pairs import RayPairs
from asgrad.training.decentralized.ray_rounds import RayRounds
from asgrad.training.decentralized.thread_pairs import ThreadPairs
from asgrad.training.decentralized.thread_rounds import ThreadRounds
from asgrad.training.pool_runtime import PoolRuntime, reject_server_callbacks
from asgrad.training.settings import TrainArguments
from asgrad.training.stopping import StopReason
from asgrad.training.workers import Ray, Threads
from asgrad.training.workers.computation import run_in_temporary_thread


class DecentralizedRuntime(PoolRuntime):
    """The `Runtime` of gossip methods, on `Threads` or `Ray` workers."""

    event_dtype = NODE_LOG_DTYPE
    pool: NodePool

    def __init__(self, arguments: TrainArguments):
        problem, recipe, workers = arguments.problem, arguments.recipe, arguments.workers
        method, dtype = cast(Gossip, recipe.method), arguments.dtype
        if not isinstance(workers, Threads | Ray):
            raise ArgumentTypeError(
                f"{type(method).__name__}: workers must be ag.Threads() or ag.Ray(), got "
                f"{type(workers).__name__}. For virtual time, use simulate and replay."
            )
        if getattr(recipe.schedule, "by", "") == "seconds" and not method.in_pairs:
            raise AsgradError(
                f"{type(method).__name__}: a schedule must count steps or gradients, because "
                f"workers reach a step at different times, got {recipe.label!r}. Remove by=seconds."
            )
        network = get_network(method, problem.n_workers)
        description = f"{problem.n_workers} models of dimension {problem.dim}"
        n_bytes = 2 * estimate_node_bytes(problem, method, 1, dtype)  # including the saved copies
        check_memory("train", description, n_bytes, "use fewer workers")
        self.constants = method.graph_constants(network)
        x0 = arguments.x0.astype(dtype)
        task = make_training_task(problem, recipe, dtype, x0, network, self.constants)
        common = task, network, arguments.stepsize, arguments.seed
        limits = arguments.criteria.steps, arguments.criteria.jobs
        pool: NodePool
        if isinstance(workers, Ray):
            pool = (RayPairs if method.in_pairs else RayRounds)(*common, workers, *limits)
        else:
            pool = (ThreadPairs if method.in_pairs else ThreadRounds)(*common, workers, *limits)
        if isinstance(problem, CompiledProblem) or not isinstance(workers, Ray):
            run_in_temporary_thread(pool.warm_up)
        super().__init__(arguments, pool)
        pool.on_step = arguments.on_step
        pool.on_arrival = arguments.on_arrival
        self.failures = pool.failures
        self._max_nonfinite = 0  # a round has no substitute for a rejected gradient
        reject_server_callbacks("decentralized", "another method", on_open=arguments.on_open)

    def start(self) -> None:
        """Start the nodes. From then on, Ctrl-C and the time limit end any wait for an actor."""
        super().start()
        until_time = self.arguments.criteria.until_time
        self.pool.should_stop = lambda now: self.interrupted or now >= until_time

    def close(self) -> None:
        """Detach the supervisor and the pool, which both refer back to this runtime."""
        super().close()
        self.pool.should_stop = lambda now: True

    def stop(self) -> None:
        """Stop the nodes. An actor can still be lost at this point, along with the last steps."""
        super().stop()
        if self.pool.too_few_workers and self.status != StopReason.DIVERGED:
            self.status = StopReason.TOO_FEW_WORKERS

    def result(self, status: StopReason) -> tuple[Trace, np.ndarray]:
        """Return the trace and the mean of the final models."""
        tables = self.pool.tables(self.end_time or 0.0, str(status))
        return self._make_result(tables, status, constants=dict(self.constants), own_models=True)

    def _stop_reason(self, now: float) -> StopReason | None:
        """Poll the nodes, and stop if too few remain."""
        self.pool.poll()
        if self.pool.too_few_workers:
            return StopReason.TOO_FEW_WORKERS
        return super()._stop_reason(now)
