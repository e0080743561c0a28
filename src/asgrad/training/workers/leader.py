"""The early steps of a `Learner`, which a real worker takes while it waits for its next job."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

import numpy as np

from asgrad.engine.replay.estimator_calls import EstimatorJobs
from asgrad.engine.replay.learner_steps import Lead
from asgrad.errors import warn
from asgrad.methods.parts.work.hooks import split_state
from asgrad.methods.parts.work.local_steps import MAX_WORK

Pause = Callable[[int, int, float], None]
"""Slows a worker down after some early steps, given their first draw, gradients and seconds."""


class Progress(NamedTuple):
    """What a job has already done when it reaches its worker."""

    work: int
    """Its gradients in all. A worker that never waits may have more than were assigned."""
    early: int = 0
    seconds: float = 0.0
    """The time of the `early` gradients."""


class _NextJob(NamedTuple):
    draw: int
    work: int
    memory: np.ndarray


class Leader:
    """Takes the early steps of a `worker` whose `jobs` are those of a learner with an overlap.

    The steps change no state that is saved or rolled back, so after a cancellation, an error or a
    restart they are just discarded. A user's optimizer continues from the state in `unloaded`.
    """

    def __init__(self, jobs: EstimatorJobs, key: int, worker: int, unloaded: list[np.ndarray]):
        assert jobs.steps is not None
        assert jobs.hooks.learner is not None
        self._jobs, self._steps, self._learner = jobs, jobs.steps, jobs.hooks.learner
        self._key, self._worker, self._unloaded = key, worker, unloaded
        self._next: _NextJob | None = None
        self._lead: Lead | None = None
        self._seconds = 0.0
        self.overlaps = True
        """False once the hook has had to repeat early steps. The worker then takes no more."""

    def lead(self, has_job: Callable[[], bool], pause: Pause) -> None:
        """Take the early steps of the job that follows the last one, unless `has_job()`."""
        if self._next is None or self._lead or has_job():
            return
        draw, work, memory = self._next
        y = dict(split_state(self._jobs.hooks.layouts.worker, memory.ravel()))["y"].copy()
        y[0] += 0.0  # see `Computation._estimate`
        state = self._jobs.get_step_state(memory)
        lead, n_paused = Lead(y, self._unloaded.clear), 0
        self._unloaded[:] = [state]
        began = resumed = time.perf_counter()

        def goes_on() -> bool:
            nonlocal n_paused, resumed
            if n_new := lead.n_gradients - n_paused:
                pause(draw + n_paused, n_new, time.perf_counter() - resumed)
            n_paused, resumed = lead.n_gradients, time.perf_counter()
            return not has_job()

        # User code may raise anything. The job then repeats these steps, and reports the error.
        with suppress(BaseException), np.errstate(all="ignore"):
            self._steps.take_lead(lead, (self._key, self._worker, draw), work, state, goes_on)
            goes_on()
            self._lead, self._seconds = lead, time.perf_counter() - began

    def accept(self, draw: int, work: int, is_timed: bool, memory: np.ndarray) -> Progress:
        """Return the progress of a job that has arrived, and starts from the state `memory`.

        The early steps count only if the job follows the last one, and that was not rolled back.
        """
        lead, expected, total = self._lead, self._next, work
        if lead and expected and draw == expected.draw and memory is expected.memory:
            early, step = lead.n_gradients, self._learner.inner_accumulate or 1
            if self._learner.overlap is None:
                # The step that ran when a timed job arrived is the first of those assigned.
                total = min(max(early + work - step if is_timed else work, early), MAX_WORK)
            if early == self._steps.count_early(total, early):
                return Progress(total, early, self._seconds)
        self._lead = None
        return Progress(work)

    def begin_job(self) -> Lead | None:
        """Return the early steps that `accept` has kept for the job that is about to start."""
        lead, self._lead, self._next = self._lead, None, None
        return lead

    def end_job(self, draw: int, work: int, memory: np.ndarray, lead: Lead | None) -> None:
        """Prepare for the successor of a job that has succeeded, and has left `memory`."""
        self.overlaps = self.overlaps and (lead is None or lead.is_adopted)
        self._next = _NextJob(draw + work, work, memory) if self.overlaps else None


def warn_of_waiting(learner: object) -> None:
    """Warn that the real workers of `learner` cannot overlap; see `Leader.overlaps`."""
    warn(
        f"{type(learner).__name__}: real workers overlap only if compute begins with "
        "job.train(job.y, n), for n >= job.early, so they now wait for their answers."
    )
