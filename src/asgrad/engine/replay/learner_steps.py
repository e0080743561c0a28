"""The local steps of `job.train`, which are those of a job without hooks, a few at a time."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np

from asgrad.engine.replay.compiled_jobs import bind_job
from asgrad.engine.replay.kernel_parameters import get_decayed_ranges
from asgrad.engine.replay.underflow import store_moments
from asgrad.kernels import is_builtin
from asgrad.methods.parts.work import Learner
from asgrad.methods.parts.work.base import count_kept_blocks, local_step_parameters, n_local_blocks
from asgrad.methods.parts.work.hook_arrays import Mistake
from asgrad.methods.parts.work.learner_job import LearnerFunctions
from asgrad.problems.base import Packed, Problem

TakeSteps = Callable[[tuple[Any, ...], Any, Any], None]
"""Given the fields of a `JobSpec`, a model y and an output, writes y minus the trained model."""

# Fragments may be unequal or random, so `upload_share` binds only the mean of many messages.
_SHARE_TOLERANCE = 1.25
_MAX_UNPAID_MODELS = 4


class Position(NamedTuple):
    """What a learner's job needs besides the attributes of any job."""

    n_used: int
    """The gradients in the job's model."""
    early: int
    """The gradients that preceded the model, if the worker never waits."""
    is_fresh: bool
    """Whether the worker has no model, because it is new or has lost its state."""


class LearnerSteps:
    """Takes the local steps of a `learner` on `problem`, for one worker and stepsize at a time.

    `take_steps` keeps the state of the workers' optimizers itself. Without it, the steps are taken
    on arrays, and that state has `n_kept` blocks of a worker's memory.
    """

    def __init__(
        self, learner: Learner, problem: Problem, packed: Packed, take_steps: TakeSteps | None
    ):
        self._learner, self._n_workers, self._take_steps = learner, problem.n_workers, take_steps
        self.n_kept, self._holds_moments = 0, False
        self._checks_share = learner.upload_share < 1 and not is_builtin(type(learner))
        self._unpaid, self._checked_step = 0.0, -1
        if take_steps is None:
            self._rule = local_step_parameters(learner, problem.n_workers)
            self._add_up, self.n_kept = bind_job(problem, packed), count_kept_blocks(self._rule)
            (n_floats, n_picks), dtype = problem.workspace(1), packed.values.dtype
            self._buffers = (
                np.empty((n_local_blocks(learner, True), problem.dim, 1), dtype),
                np.empty(n_floats, dtype), np.arange(n_picks), get_decayed_ranges(problem),
            )  # fmt: skip

    def make_functions(
        self, arguments: tuple[Any, ...], step: int, position: Position, kept: np.ndarray
    ) -> LearnerFunctions:
        """Return the functions of a job that read x_step, given the arguments of `JobFunctions`."""
        learner, accumulate = self._learner, self._learner.inner_accumulate or 1
        work, _, (key, worker, draw), _, encode, _ = arguments
        n_used, early, is_fresh = position
        self._holds_moments = False
        early = early if learner.overlap is None else learner.overlap * accumulate
        early = 0 if is_fresh else min(early, work)

        def take_steps(y: Any, first: int, n: int) -> None:
            nonlocal is_fresh
            job = step, n_used + first * self._n_workers, worker, draw + first, n
            moved = np.empty_like(y) if isinstance(y, np.ndarray) else y.new_empty(y.shape)
            if self._take_steps:
                self._take_steps((*job, is_fresh), y, moved)
            else:
                self._take_array_steps(job, key, y[:, None], moved[:, None], kept)
            y -= moved
            is_fresh = False

        def check_and_encode(message: Any) -> None:
            self._check_share(message)
            if encode:
                encode(message)

        if self._checks_share and step != self._checked_step:
            self._checked_step = step
            arguments = *arguments[:4], check_and_encode, *arguments[5:]
        return LearnerFunctions(
            *arguments, take_steps=take_steps, early=early, accumulate=accumulate,
            answer=("x", *learner.sent), n_workers=self._n_workers,
        )  # fmt: skip

    def _check_share(self, message: Any) -> None:
        """Raise if the messages so far hold clearly more values than the learner pays for."""
        share, sent = self._learner.upload_share, int((abs(message) > 0).sum()) / len(message)
        self._unpaid += sent - _SHARE_TOLERANCE * share
        if self._unpaid > _MAX_UNPAID_MODELS:
            raise Mistake(
                f"upload_share is {share:g}, but its messages hold more of the model, this one "
                f"{sent:.0%}; send zeros outside the part that travels, and do not include the "
                "encoder's compression in the share"
            )

    def _take_array_steps(
        self, job: tuple[int, ...], key: int, y: np.ndarray, out: np.ndarray, kept: np.ndarray
    ) -> None:
        if not self._holds_moments:
            self._buffers[0][2 : 2 + self.n_kept] = kept
            self._holds_moments = self.n_kept > 0
        self._add_up(y, job, self._rule, key, out, self._buffers)

    def end_job(self, kept: np.ndarray) -> None:
        """Store the state of the optimizer, which stays in the buffers between a job's calls."""
        if self._holds_moments:
            store_moments(kept, self._buffers[0])
