"""The jobs of a replay on tensors, in the order in which its loop asks for them."""

from __future__ import annotations

import torch
from torch import Tensor

from asgrad.engine.replay.batching import ReplayTask
from asgrad.engine.replay.tensors.jobs import JobComputer, JobSpec
from asgrad.problems.torch.resident_model import ResidentModel


class Jobs:
    """Computes the jobs of `task` on `model`, with the gradient stream `key`."""

    def __init__(self, task: ReplayTask, model: ResidentModel, key: int):
        self._plan, self._model, self._key = task.plan, model, key
        self._computer = JobComputer(task.problem, task.parts.work, key, task.stop)

    def collect(self, row: int, x: Tensor, out: Tensor) -> None:
        """Write to `out` the result of the job in a row of the plan, which starts at `x`."""
        self._computer.compute(self._model, JobSpec.of(self._plan, row), x.view(-1), out.view(-1))

    def compute_gradient(self, x: Tensor, worker: int, draw: int) -> Tensor:
        """Return one stochastic gradient at any model `x`, of shape (dim,)."""
        self._model.load(x)
        out = torch.empty_like(x)
        self._model.write_gradient(worker, draw, self._key, out)
        return out
