"""The local steps of a user's `torch.optim` optimizer, in runs whose vectors are arrays.

Workers and replays with the default steps both use `HostJobs`, so they give the same bits.
"""

from __future__ import annotations

import threading
from functools import cached_property
from typing import Any

import numpy as np
import torch

from asgrad.engine.replay.checkpoints import Arrays, Stored
from asgrad.engine.replay.tensors.jobs import JobComputer, JobSpec
from asgrad.errors import AsgradError
from asgrad.methods.parts.work import Work
from asgrad.methods.parts.work.hooks import EstimatorError
from asgrad.problems.base import Problem
from asgrad.problems.torch.gradients import GradientProblem
from asgrad.problems.torch.reproducibility import reproducible_settings
from asgrad.problems.torch.resident.optimizer_state import load_state, save_state
from asgrad.problems.torch.resident.resident_model import ResidentModel


class HostJobs:
    """Computes the jobs of `work` one at a time, for any worker, on the module's device."""

    def __init__(
        self, problem: Problem, dtype: str, work: Work | None, key: int,
        stop: threading.Event | None = None,
    ):  # fmt: skip
        assert isinstance(problem, GradientProblem)
        self._problem, self._dtype = problem, dtype
        self._computer = JobComputer(problem, work, key, stop or threading.Event())
        self._n_saves: dict[int, float] = {}
        """By worker, the first number of the saved state that its optimizer still has."""

    @cached_property
    def _model(self) -> ResidentModel:
        return ResidentModel(self._problem, self._dtype)

    def compute(
        self,
        fields: tuple[Any, ...],
        x: np.ndarray,
        out: np.ndarray,
        state: np.ndarray | None = None,
    ) -> None:
        """Write the result of the `JobSpec` with `fields` to `out`, which may be `x`.

        The worker's optimizer continues from `state`, or by default from its last job.
        """
        problem, model, job = self._problem, self._model, JobSpec(*fields)
        with reproducible_settings(problem.device):
            start = torch.from_numpy(np.require(x, requirements="W")).view(-1).to(problem.device)
            if state is not None and self._n_saves.pop(job.worker, None) != state.item(0):
                model.load(start)
                load_state(self._computer.start_optimizer(model, job.worker), state)
            target = torch.from_numpy(out).view(-1)
            result = target if start.is_cpu else torch.empty_like(start)
            self._computer.compute(model, job, start, result)
            target.copy_(result)
            model.check_if_due()

    def save(self, worker: int, state: np.ndarray) -> None:
        """Write the state of a worker's optimizer to `state`, from which its last job started."""
        try:
            save_state(self._computer.worker_states[worker], state)
        except AsgradError as error:  # like a mistake in a hook, it ends the run, not just the job
            raise EstimatorError(str(error)) from error
        self._n_saves[worker] = state.item(0)

    def list_state(self) -> Arrays:
        """Yield the state of the workers' optimizers, for the checkpoint of a replay."""
        return self._computer.list_state(self._model)

    def load_state(self, x0: np.ndarray, stored: Stored) -> None:
        """Continue from the arrays of `list_state`, in a run that began at `x0`."""
        self._computer.load_state(self._model, x0, stored)
