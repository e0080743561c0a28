"""A live run without a server: threads share the model, and `train` looks at it now and then."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np

from asgrad.encoders.base import strays_of
from asgrad.engine.replay.replay import make_run_constants, make_kernel_parameters
from asgrad.engine.simulation.header import make_header
from asgrad.errors import AsgradError, mention
from asgrad.kernels.atomics import check_system
from asgrad.kernels.random import Purpose, stream_key
from asgrad.memory import PASSM, Scheme, SharedMemory
from asgrad.methods import Pure
from asgrad.problems import Problem
from asgrad.recipes import Recipe, RunConstants
from asgrad.stepsizes import Constant
from asgrad.trace import Trace
from asgrad.training.shared_memory.buffers import JOB_DTYPE
from asgrad.training.shared_memory.thread_pool import ThreadLimits, SharedMemoryPool
from asgrad.training.stopping import StopCriteria, StopReason
from asgrad.training.supervisor import Watched, refuse_server
from asgrad.training.workers.base import check_n_workers


class SharedRun(Watched):
    """A run of threads that share one model.

    Raises
    ------
    AsgradError
        If the recipe asks for a server.
    """

    events = JOB_DTYPE

    def __init__(
        self, problem: Problem, recipe: Recipe, workers: SharedMemory, stepsize: float,
        start: np.ndarray, bounds: StopCriteria, seed: int,
    ):  # fmt: skip
        check_system()
        check_n_workers("SharedMemory", workers.threads, problem.n_workers, "threads")
        workers = replace(workers, threads=problem.n_workers)  # which refuses too many
        _check_recipe(recipe)
        _check_stepsize(recipe, workers.scheme)
        if (workers.scheme.needs_same_data or isinstance(workers.scheme, PASSM)) and problem.is_split:
            mention(
                f"{workers.scheme.label}: each block of the model learns from the rows of one "
                "thread alone, which may lead anywhere; give all the same: split='shared'.",
                stacklevel=3,
            )
        self.bound: RunConstants = make_run_constants(problem, lambda: problem.n_workers, {})
        rules = make_kernel_parameters(recipe, self.bound, problem)
        limits = ThreadLimits(bounds.steps, bounds.jobs, bounds.max_nonfinite)
        key = stream_key(seed, Purpose.GRADIENT)
        team = SharedMemoryPool(problem, workers, recipe, rules, start, stepsize, key, limits)
        super().__init__(team, bounds, stepsize)
        self._workers, self._recipe, self._seed = workers, recipe, seed

    def listen(self, **callbacks: Any) -> None:
        """See `Watched`."""
        refuse_server("threads that share the model", "take ag.Threads()", **callbacks)

    def trace(self, end_time: float, status: StopReason) -> Trace:
        """Return the trace of the run. One thread alone reads what it has written."""
        header = make_header(
            self._recipe, self._workers.times_label, self.team.n_threads, self._seed, end_time,
            status, bound={**self.bound, **self.team.bound},
            replayable=self._workers.scheme.is_consistent or self.team.n_threads == 1,
        )  # fmt: skip
        return Trace.of(self.team.tables(), header)


def _check_recipe(recipe: Recipe) -> None:
    """Refuse what only a server can do."""
    remedy = "leave it out, or take ag.Threads(), on the command line --on threads"
    if recipe.method != Pure():
        raise AsgradError(
            "SharedMemory: the method must be pure, since every thread goes on with itself, got "
            f"{recipe.method.label!r}; {remedy}."
        )
    plain = Recipe(recipe.method, stepsize=recipe.stepsize, encoder=recipe.encoder)
    if recipe.encoder is not None and recipe.encoder.twice:
        raise AsgradError(
            "SharedMemory: no server is there to encode a direction again, got "
            f"{recipe.label!r}; leave twice out, or take ag.Threads()."
        )
    if strays_of(recipe.encoder):
        raise AsgradError(
            "SharedMemory: threads read the one model that there is, and have none of their own, "
            f"got {recipe.label!r}; leave substitute out, or take ag.Threads()."
        )
    if recipe != plain:
        raise AsgradError(
            "SharedMemory: threads write gradients into the model themselves; of the parts only a "
            f"stepsize rule and an encoder apply, got {recipe.label!r}; {remedy}."
        )


def _check_stepsize(recipe: Recipe, scheme: Scheme) -> None:
    """Refuse a rule that depends on the delay where nobody knows it in time."""
    if not (scheme.knows_delays or isinstance(recipe.stepsize, Constant)):
        raise AsgradError(
            f"{type(scheme).__name__}: the stepsize must be constant, since threads learn how late "
            f"their gradients are after they have used them, got {recipe.stepsize.label!r}; leave "
            "the rule out, or take another scheme."
        )
