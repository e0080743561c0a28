"""Runs the `compute` of any `Learner` around the steps of the user's training loop.

`compute` cannot wait for the loop, which calls it. So when `job.train` asks for steps that the loop
has yet to take, the call is abandoned, and the model is left in the module. Once the loop has taken
them, `compute` starts again, and `job.train` returns the stored results. Hooks keep no state and
have a seeded generator, so every attempt repeats the one before.
"""

from __future__ import annotations

from typing import Any, NamedTuple, NoReturn

import numpy as np

from asgrad.engine.replay.buffers import count_position_blocks
from asgrad.engine.replay.estimator_calls import EstimatorJobs
from asgrad.engine.replay.learner_steps import Lead, Position
from asgrad.errors import AsgradError
from asgrad.kernels.checksum import compute_checksum
from asgrad.kernels.vectors import is_finite
from asgrad.methods.parts.encoders.base import n_state_blocks
from asgrad.methods.parts.work.hooks import split_state
from asgrad.methods.parts.work.local_steps import MAX_WORK
from asgrad.problems.base import Packed
from asgrad.serving.messages import Assignment
from asgrad.serving.worker.loop_learner import LoopLearner
from asgrad.training.workers.fragments import pack_message, sends_part


class UnsupportedHook(AsgradError):
    """A learner's `compute` asks for something that no training loop can do."""


class _NeedsSteps(BaseException):
    """Abandons an attempt. A hook's ``except Exception`` must not catch it."""


class _Call(NamedTuple):
    """A call of `job.train` whose steps the loop is taking."""

    first: int
    end: int
    checksum: int
    """That of its model, in a timed job."""


class HookedLearner(LoopLearner):
    """The `LoopLearner` of a user's hooks. It stores one model per `job.train` of a job."""

    def __init__(self, *arguments: Any):
        super().__init__(*arguments)
        learner = self._settings.learner
        outline: Any = self._settings.outline  # it has what the hooks read of a problem
        encoder, x = self._encoder, self._model.x
        self._jobs = EstimatorJobs(
            learner, outline, Packed(x[:0], x[:0], x[:0]), encoder, self._refuse_gradient,
            self._take_steps,
        )  # fmt: skip
        n_blocks = self._jobs.hooks.layouts.n_worker_blocks + n_state_blocks(encoder)
        n_blocks += count_position_blocks(learner, x.size)
        self._memory = np.zeros((n_blocks, x.size, 1), x.dtype)
        self._scratch = np.zeros(encoder.n_scratch(x.size) if encoder else 0, np.int64)

    def start(self, job: Assignment, n_early: int) -> None:
        """Begin `job`, whose model has been loaded after `n_early` steps."""
        self._job, self._is_ending = job, False
        self._results: dict[int, np.ndarray] = {}
        self._call: _Call | None = None
        self._lead = None
        if self.is_fresh:
            self._memory[:] = 0
        elif n_early:
            self._lead = Lead(self._model.read(), lambda: None, n_early)
        # The steps of a timed job are known only at its end.
        work = n_early + job.steps if job.seconds > 0 else max(job.steps, n_early)
        self._work = min(work, MAX_WORK)
        self._attempt()

    def advance(self, n_steps: int) -> None:
        """Continue `compute` if the loop has completed a `job.train` other than the job's last."""
        if self._call and self._call.end <= n_steps < self._work and self._job.seconds <= 0:
            self._attempt()

    def _make_payload(self, n_steps: int) -> bytes | None:
        if self._job.seconds > 0:
            self._work = min(n_steps, MAX_WORK)
        self._is_ending = True
        result = self._attempt()
        assert result is not None
        message, self._memory = result
        self._results, self._lead = {}, None
        if not is_finite(message):
            return None
        state = dict(split_state(self._jobs.hooks.layouts.worker, self._memory.ravel()))
        self._model.write(state["y"])
        if sends_part(self._settings.learner):
            return pack_message(self._jobs, message, self._scratch)
        if self._encoder and self._encoder.sends_codes:
            return self._encoder.pack(message, self._scratch)
        return message.tobytes()

    def _attempt(self) -> tuple[np.ndarray, np.ndarray] | None:
        """Call `compute`; return its message and new state, or None if it needs more steps."""
        self._completed, self._call = self._call, None
        if self._completed:
            self._results[self._completed.first] = self._model.read()
        x, job, jobs = self._model.x, self._job, self._jobs
        memory = self._memory if self._is_ending else self._memory.copy()
        message = np.empty((x.size, 1), x.dtype)
        stepsize = self._settings.stepsize
        fields = jobs.hooks.make_job(x, x[:0], job.step, self._worker, self._work, stepsize)
        position = Position(0, 0, self.is_fresh, self._lead)
        try:
            with np.errstate(all="ignore"):
                jobs.compute(fields, job.draw, self._key, memory, self._scratch, message, position)
        except _NeedsSteps:
            return None
        return message, memory

    def _take_steps(self, fields: tuple[int, ...], y: np.ndarray, moved: np.ndarray) -> None:
        """Write y minus the result of some steps to `moved`, or hand `y` to the loop."""
        _, _, _, draw, n, _ = fields
        first = draw - self._job.draw
        if self._lead and first < self._lead.n_gradients:
            self._refuse("begin with job.train(job.y, n), for an n of at least job.early")
        call = _Call(first, first + n, compute_checksum(y) if self._job.seconds > 0 else 0)
        is_changed = self._completed is not None and self._completed.checksum != call.checksum
        if self._job.seconds > 0 and (call.end != self._work or is_changed):
            self._refuse(
                "take all steps after job.early in one job.train, from a model that does not "
                "depend on job.work, because only the end of a timed round decides their number"
            )
        if first in self._results:
            np.subtract(y, self._results[first], out=moved)
        elif self._is_ending:  # the budget or the loop has cut the job short
            moved[:] = 0
        else:
            self._model.write(y)
            self._call = call
            raise _NeedsSteps

    def _refuse_gradient(self, *_: object) -> NoReturn:
        self._refuse("use job.train instead of job.gradient")

    def _refuse(self, rule: str) -> NoReturn:
        raise UnsupportedHook(
            f"serve: the training loop takes the steps of {type(self._settings.learner).__name__}, "
            f"so its compute must {rule}; change that, or use ag.train."
        )
