"""A copy of a problem's module that computes gradients at tensors on its device."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from functools import cached_property
from typing import Any

import numpy as np
import torch

from asgrad.errors import AsgradError, GradientError
from asgrad.kernels.random import job_stream
from asgrad.problems.base import is_diverged
from asgrad.problems.torch.checks.change_detection import FIRST_CHECK
from asgrad.problems.torch.gradients import GradientProblem
from asgrad.problems.torch.modules.replica import MODIFIED
from asgrad.problems.torch.trials import is_out_of_memory

_CHECK_INTERVAL = 7  # gradients; a prime, so that the check rarely meets the same workers
Tensors = list[torch.Tensor]
"""A model-sized vector in pieces; see `ResidentModel.split`."""


class ResidentModel:
    """A copy of the module of a `TorchProblem` for runs with `torch_steps`, in a given `dtype`.

    The copy is not the thread's, because evaluations and users' scores overwrite that one.

    Attributes
    ----------
    problem : TorchProblem
        The problem of the current run. The problems of several seeds share one module.
    vector : torch.Tensor of shape (dim,)
        The model after `load`. Local steps write to it, or to its views `pieces`.
    optional : collection of int
        The indices of the parameters that may get no gradient.
    """

    def __init__(self, problem: GradientProblem, dtype: str):
        self.problem, self._replica = problem, problem._module.make_replica(np.dtype(dtype))
        self.optional = problem.optional_tensors
        self.vector = self._current = self._replica._vector
        self.pieces = self.split(self.vector)
        self._is_modified = self.vector.new_zeros((), dtype=torch.bool)

    def begin_run(self, problem: GradientProblem) -> None:
        """Compute the gradients of `problem` from now on."""
        self.problem = problem

    def running(self) -> AbstractContextManager[None]:
        """Return the context of all work on this model, whose results need a `wait`."""
        return nullcontext()

    def on_main(self) -> AbstractContextManager[None]:
        """Return a context within `running` in which no other work overlaps with the caller's."""
        return nullcontext()

    def wait(self) -> None:
        """Order the caller's next operations after this model's work."""

    @cached_property
    def result(self) -> torch.Tensor:
        """A vector of shape (dim,) for the result of a job that starts early."""
        return torch.empty_like(self.vector)

    def split(self, flat: torch.Tensor) -> Tensors:
        """Return views of a vector of shape (dim,) that line up with the pieces of a gradient."""
        return self._replica._split(flat)

    def load(self, x: torch.Tensor) -> None:
        """Compute the next gradients at `vector`, and set it to the model `x`."""
        if self._current is not self.vector:
            self._replica.view_model(self.vector)
        self._current = self.vector.copy_(x)

    def read(self, x: torch.Tensor) -> None:
        """Compute the next gradients at `x`, which must not change. A CPU needs no copy of it."""
        if x.is_cpu:
            self._current = x
            self._replica.view_model(x)
        else:
            self.load(x)

    def mask_unused(self, model: Tensors, gradient: Tensors) -> Tensors:
        """Return `model` with zeros for the optional parameters that have no `gradient`."""
        return [y * gradient[i].any() if i in self.optional else y for i, y in enumerate(model)]

    def write_gradient(self, worker: int, draw: int, key: int, out: torch.Tensor) -> None:
        """Write the result of `compute_gradient` to `out`, of shape (dim,)."""
        join_pieces(self.compute_gradient(worker, draw, key), out)

    def compute_gradient(self, worker: int, draw: int, key: int) -> Tensors:
        """Return a stochastic gradient. The caller may overwrite it, and so may the next call."""
        problem = self.problem
        rng = problem._generator(job_stream(key, worker, draw) & (2**63 - 1))
        try:
            is_checked = self._replica.n_gradients % _CHECK_INTERVAL == 0
            before = self._compute_checksum() if is_checked else None
            g = self._differentiate(worker, problem._get_draw_index(draw, key), rng)
            if is_checked:  # a write through `.data` leaves the version counter unchanged
                self._is_modified |= before != self._compute_checksum()
            return g
        except Exception as error:
            if isinstance(error, AsgradError) or is_out_of_memory(error):
                raise
            if not is_diverged(self._current):
                raise GradientError.of("TorchProblem", worker, draw, error) from error
        return self.split(torch.full_like(self.vector, torch.nan))

    def _differentiate(self, worker: int, draw: int, rng: Any) -> Tensors:
        replica = self._replica
        return self.problem._backpropagate(
            replica, replica.prepare_current(), worker, draw, rng, replica.take_gradients
        )

    def _compute_checksum(self) -> torch.Tensor:
        return self._current.view(torch.int32).sum(dtype=torch.int32)

    def end_run(self) -> None:
        """Release the tensors and the problem of a run; raise if the module wrote to its model."""
        self._replica.forget_models()
        vars(self).pop("problem", None)
        self._current = self.vector
        if self._is_modified:
            raise AsgradError(MODIFIED)

    def check_drift(self, problem: GradientProblem) -> None:
        """Raise if the module of `problem` has changed during a run. This overwrites `vector`."""
        replica = self._replica
        if replica.n_gradients > 1:
            is_due = replica.n_gradients >= FIRST_CHECK or not problem._module.is_large
            problem._check_drift(replica, 0, is_due)

    def check_if_due(self) -> None:
        """Make the checks that end a run now, as often as the default steps do."""
        if self._is_modified:
            raise AsgradError(MODIFIED)
        if self._replica.n_gradients >= self._replica.next_check:
            self.problem._check_drift(self._replica, 0, self._replica.n_gradients >= FIRST_CHECK)

    def release(self) -> None:
        """Free the tensors, which a module with a reference cycle would keep in memory."""
        self._replica.release()
        vars(self).clear()


def join_pieces(pieces: Tensors, out: torch.Tensor) -> None:
    """Write the vector that consists of `pieces` to `out`, of shape (dim,)."""
    torch.cat([piece.reshape(-1) for piece in pieces], out=out)
