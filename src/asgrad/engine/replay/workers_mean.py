"""Evaluating the mean of the workers' models in place of the server's; see `Learner.scored_model`.

The mean at step s covers the workers whose messages an earlier step has used, with the models that
they had after those jobs. A worker that has gone offline since has lost its model, and is left out.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np

from asgrad.engine.replay.averaging import update_average
from asgrad.engine.replay.buffers import ReplayBuffers
from asgrad.engine.replay.loop import EVALUATION, PAUSE, QUEUED, STEP
from asgrad.engine.replay.plan import Plan
from asgrad.errors import AsgradError
from asgrad.methods.parts.work.estimator import get_layouts
from asgrad.trace import Header, Trace
from asgrad.trace.tables import NEVER

SERVER_MODEL = "server_model"
"""A key of `Header.constants`: the run had only the server's model, which its replay reproduces."""


def has_only_server_model(header: Header) -> bool:
    """Return True for the trace of a training run, whose result is the server's model."""
    return SERVER_MODEL in header.constants or header.times.startswith("measured:")


class WorkersMean:
    """The mean of `job.y` in a replay of `trace`, for a `learner` with `dim` parameters."""

    def __init__(self, learner: Any, trace: Trace, plan: Plan, dim: int):
        self._learner, self._plan = learner, plan
        arrays = get_layouts(learner, dim, trace.n_workers).worker.arrays
        self._span = next(span for name, span, _ in arrays if name == "y")
        jobs, absences = trace.jobs, trace.absences
        left = absences.steps(trace.step_times)[0] + 1
        self._periods = []
        """For each worker, the steps from which its models exist, and those at which they end."""
        for worker in range(trace.n_workers):
            rows = np.flatnonzero((jobs.worker == worker) & (trace.first_steps >= 0))
            is_own = absences.worker == worker
            following = np.searchsorted(absences.begin_time[is_own], jobs.arrival_time[rows])
            ends = np.append(left[is_own], NEVER)[following]
            self._periods.append((trace.first_steps[rows] + 1, ends))

    def compute(self, buffers: ReplayBuffers, step: int) -> Any:
        """Return the mean at `step`, where the loop is paused; x_step if no worker has a model."""
        if not (models := self._list_models(buffers, step)):
            return buffers.models[self._plan.slot[step]]
        return sum(models[1:], models[0]) / len(models)

    def wrap(self, loop: Callable[..., None]) -> Callable[..., None]:
        """Return a form of the replay `loop` that queues and averages this mean."""
        initial = None

        def run(
            calls: Any, data: Any, key: int, plan: Plan, params: Any, buffers: ReplayBuffers,
            cursor: np.ndarray,
        ) -> None:  # fmt: skip
            nonlocal initial
            first, n_queued, average = cursor[STEP], cursor[QUEUED], buffers.average
            limit = 1 if len(average) or first == 0 else max(cursor[PAUSE], 1)
            cursor[PAUSE] = (plan.evaluated[cursor[EVALUATION] :][:1] - first).min(initial=limit)
            if first == 0:
                initial = 1 * buffers.models[plan.slot[0]]
            loop(calls, data, key, plan, params, buffers._replace(average=average[:0]), cursor)
            step = int(cursor[STEP])
            if (first, step) == (0, 1):
                self._check_models_move(buffers, initial)
                initial = None
            if len(average) and step > first:
                update_average(average, self.compute(buffers, step), step)
            if cursor[QUEUED] > n_queued:
                model = average if len(average) else self.compute(buffers, step)
                buffers.snapshots[:, n_queued : cursor[QUEUED]] = model

        return run

    def _list_models(self, buffers: ReplayBuffers, step: int) -> list[Any]:
        models = []
        for memory, (starts, ends) in zip(buffers.encoder_memory, self._periods, strict=True):
            last = np.searchsorted(starts, step, "right") - 1
            if last >= 0 and step < ends[last]:
                models.append(memory.reshape(-1, memory.shape[-1])[self._span])
        return models

    def _check_models_move(self, buffers: ReplayBuffers, initial: Any) -> None:
        """Raise if the first step has moved only the server's model, unless the user has chosen."""
        models = self._list_models(buffers, 1)
        is_unused = models and all((model == initial).all() for model in models)
        has_moved = (buffers.models[self._plan.slot[1]] != initial).any()
        if is_unused and has_moved and not self._learner.scored_model:
            raise AsgradError(
                f"{type(self._learner).__name__}: a download_share below 1 is scored on the mean "
                "of job.y, but the first jobs left job.y unchanged; set scored_model = 'server' "
                "or 'workers' in the class."
            )
