"""The model of one run with `torch_steps`, which stays on the module's device."""

from __future__ import annotations

from typing import Any

import numpy as np
import torch

from asgrad.errors import AsgradError, GradientError
from asgrad.kernels.random import job_stream
from asgrad.problems.base import is_diverged
from asgrad.problems.torch.change_detection import FIRST_CHECK
from asgrad.problems.torch.replica import MODIFIED

_CHECK_INTERVAL = 7  # gradients; a prime, so that the check rarely meets the same workers
Tensors = list[torch.Tensor]
"""A model-sized vector, as one tensor per trainable parameter."""


class ResidentModel:
    """A copy of the module of a `TorchProblem`, whose parameters start at `x0`.

    The copy is not the thread's, because evaluations and users' scores overwrite that one.
    """

    def __init__(self, problem: Any, x0: np.ndarray, dtype: str):
        self._problem, self._replica = problem, problem._module.make_replica(np.dtype(dtype))
        self.vector: torch.Tensor = self._replica.load_parameters(x0)
        self.tensors: Tensors = problem._module.split(self.vector)
        """Views of `vector`. Writing to either changes the model."""
        self._is_modified = self.vector.new_zeros((), dtype=torch.bool)

    def close(self) -> None:
        """Free the model's memory."""
        self._replica.release()
        del self._replica, self.vector, self.tensors

    def compute_gradient(self, worker: int, draw: int, key: int) -> Tensors:
        """Return a stochastic gradient at the current model. The caller may overwrite it."""
        problem, replica = self._problem, self._replica
        rng = problem._generator(job_stream(key, worker, draw) & (2**63 - 1))
        try:
            module, index = replica.prepare_current(), problem._get_draw_index(draw, key)
            before = None if replica.n_gradients % _CHECK_INTERVAL else self._compute_checksum()
            g = problem._backpropagate(replica, module, worker, index, rng, replica.take_gradients)
            if before is not None:  # a write through `.data` leaves the version counter unchanged
                self._is_modified |= before != self._compute_checksum()
            return g  # type: ignore[no-any-return]
        except Exception as error:
            if isinstance(error, AsgradError) or is_out_of_memory(error):
                raise
            if not is_diverged(self.vector):
                raise GradientError.of("TorchProblem", worker, draw, error) from error
        return [torch.full_like(part, torch.nan) for part in self.tensors]

    def _compute_checksum(self) -> torch.Tensor:
        return self.vector.view(torch.int32).sum(dtype=torch.int32)

    def check_writes(self) -> None:
        """Raise if the module has written to the model. This reads one value from the device."""
        if self._is_modified:
            raise AsgradError(MODIFIED)

    def check_drift(self) -> None:
        """Raise if the module has changed during the run. This overwrites the model."""
        replica = self._replica
        if replica.n_gradients > 1:
            is_due = replica.n_gradients >= FIRST_CHECK or not self._problem._module.is_large
            self._problem._check_drift(replica, 0, is_due)


def is_out_of_memory(error: BaseException | None) -> bool:
    """Return True if `error` or its cause says that a device is full. MPS has no class for it."""
    if isinstance(error, RuntimeError) and "MPS backend out of memory" in str(error):
        return True
    return error is not None and (
        isinstance(error, torch.OutOfMemoryError) or is_out_of_memory(error.__cause__)
    )


def zeros_like(tensors: Tensors) -> Tensors:
    """Return the zero vector with the layout of `tensors`."""
    return [torch.zeros_like(part) for part in tensors]
