"""A live run in which every worker has a model of its own, and tells its neighbours of it."""

from __future__ import annotations

from typing import Any

import numpy as np

from asgrad._utils.system import check_memory
from asgrad.engine.replay.gossip_task import estimate_node_bytes, make_training_task
from asgrad.engine.simulation.header import make_header
from asgrad.errors import AsgradError, ArgumentTypeError
from asgrad.gossip import Gossip
from asgrad.gossip.base import network_of
from asgrad.problems import CompiledProblem, Problem
from asgrad.recipes import Recipe
from asgrad.trace import Trace
from asgrad.training.checkpoint import CheckpointWriter
from asgrad.training.decentralized import RayRounds, RayPairs, ThreadPairs, ThreadRounds
from asgrad.training.decentralized.log import NODE_LOG_DTYPE
from asgrad.training.evaluation import Evaluator
from asgrad.training.stopping import StopCriteria, StopReason
from asgrad.training.supervisor import Watched, refuse_server
from asgrad.training.workers import Ray, Threads
from asgrad.training.workers.base import Workers, run_in_temporary_thread


class NodeRun(Watched):
    """A run of threads that are the nodes of a graph.

    Raises
    ------
    AsgradError
        If the workers are no threads, or the recipe asks for what no node knows.
    """

    events = NODE_LOG_DTYPE

    def __init__(
        self, problem: Problem, recipe: Recipe, workers: Workers, stepsize: float,
        start: np.ndarray, bounds: StopCriteria, seed: int,
    ):  # fmt: skip
        method = recipe.method
        assert isinstance(method, Gossip)
        _check(method, recipe, workers)
        dtype, network = start.dtype.name, network_of(method, problem.n_workers)
        what = f"{problem.n_workers} models of dimension {problem.dim}"
        n_bytes = 2 * estimate_node_bytes(problem, method, 1, dtype)  # with what is kept of them
        check_memory("train", what, n_bytes, "take fewer workers")
        self.bound = method.bound(network)
        task = make_training_task(problem, recipe, dtype, start, network, self.bound)
        kind: Any = ThreadPairs if method.in_pairs else ThreadRounds
        if isinstance(workers, Ray):
            kind = RayPairs if method.in_pairs else RayRounds
        team = kind(task, network, stepsize, seed, workers, bounds.steps, bounds.jobs)
        if isinstance(problem, CompiledProblem) or not isinstance(workers, Ray):
            run_in_temporary_thread(team.warm_up)
        super().__init__(team, bounds, stepsize)
        self.failures = team.failures
        self._workers, self._recipe, self._seed = workers, recipe, seed

    def listen(self, **callbacks: Any) -> None:
        """Take all but `on_open`: there is no session that one could look at."""
        self.team.on_step = callbacks.pop("on_step")
        self.team.on_arrival = callbacks.pop("on_arrival")
        refuse_server("the workers of this method", "take another method", **callbacks)

    def trace(self, end_time: float, status: StopReason) -> Trace:
        """Return the trace of the run."""
        header = make_header(
            self._recipe, self._workers.times_label, self.team.n_nodes, self._seed, end_time,
            status, bound=dict(self.bound), own_models=True,
        )  # fmt: skip
        return Trace.of(self.team.tables(end_time, str(status)), header)

    def play(self, evaluator: Evaluator, keeper: CheckpointWriter | None) -> tuple[StopReason, float]:
        """See `Watched`; an actor may be lost as the run ends, with the last steps."""
        status, end_time = super().play(evaluator, keeper)
        lost = self.team.too_few_workers and status != StopReason.DIVERGED
        return (StopReason.TOO_FEW_WORKERS if lost else status), end_time

    def _reached(self, evaluator: Evaluator, now: float) -> StopReason | None:
        """Return the first limit that is reached, or that too few workers are left."""
        self.team.poll()
        if self.team.too_few_workers:
            return StopReason.TOO_FEW_WORKERS
        if self.team.n_refused > 0:  # there is no other gradient for its round
            return StopReason.DIVERGED
        return super()._reached(evaluator, now)


def _check(method: Gossip, recipe: Recipe, workers: Workers) -> None:
    """Refuse workers that cannot be nodes, and a schedule by a clock that they do not share."""
    owner = type(method).__name__
    if not isinstance(workers, Threads | Ray):
        raise ArgumentTypeError(
            f"{owner}: workers must be ag.Threads() or ag.Ray(), which tell one another of their "
            f"models, got {type(workers).__name__}; or simulate and replay it."
        )
    if getattr(recipe.schedule, "by", "") == "seconds" and not method.in_pairs:
        raise AsgradError(
            f"{owner}: a schedule must go by steps or gradients, since workers take a step at "
            f"different moments, got {recipe.label!r}; leave by=seconds out."
        )
