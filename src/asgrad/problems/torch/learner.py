"""A module that computes one gradient after the other; needs the extra `torch`."""

from __future__ import annotations

import copy
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch

from asgrad.errors import AsgradError
from asgrad.problems.torch.rows import Tray

_ENGINE: Any = torch.autograd.Variable._execution_engine
_LARGE = 1 << 24  # bytes


def is_large(x: np.ndarray | torch.Tensor) -> bool:
    """Say whether a model is not to be there once more, for its gradient or an evaluation."""
    return x.nbytes > _LARGE


class Learner:
    """A copy of a module whose parameters are views of one vector, into which models are copied.

    It is called like any module: to put tensors into it at every call takes longer than a small
    network.

    Parameters
    ----------
    module : torch.nn.Module
        Copied, with its modes.
    trained : sequence of torch.nn.Parameter
        Of the module, in the order in which they stand in a model.
    others : dict of int to torch.Tensor
        What stands for the module's other parameters and its buffers, by their id.
    dtype : torch.dtype
        Of the models.
    device : torch.device

    Raises
    ------
    AsgradError
        If a copy does not take the parameters, as TorchScript's: it would not learn.
    """

    def __init__(
        self,
        module: torch.nn.Module,
        trained: Sequence[torch.nn.Parameter],
        others: dict[int, torch.Tensor],
        dtype: torch.dtype,
        device: torch.device,
    ):
        self.dtype, self._sizes = dtype, [part.numel() for part in trained]
        self._numbers = torch.empty(sum(self._sizes), dtype=dtype)
        self._host = self._numbers.numpy()
        self._vector = self._numbers.to(device)  # on the CPU the same
        pieces = torch.split(self._vector, self._sizes)
        self._parameters = [
            torch.nn.Parameter(piece.view(part.shape))
            for piece, part in zip(pieces, trained, strict=True)
        ]
        self._one = torch.ones((), dtype=dtype, device=device)
        own = dict(zip(map(id, trained), self._parameters, strict=True))
        self.module = copy.deepcopy(module, {**others, **own})
        taken = set(map(id, self.module.parameters()))
        if not all(id(part) in taken for part in self._parameters):
            raise AsgradError(
                "TorchProblem: a copy of the module must compute with the parameters that it is "
                f"given, got a {type(module).__name__} that makes others; of a compiled module "
                "give the one from which it was made."
            )
        is_small = self._vector is self._numbers and not is_large(self._numbers)
        self._slopes = np.empty_like(self._host) if is_small else None
        """Where all gradients of a small model are added up: to gather them would take longer."""
        self.tray: Tray | None = None
        """Where its thread gathers rows."""
        self._buffers = [
            (part._buffers, name, buffer)
            for part in self.module.modules()
            for name, buffer in part._buffers.items()
            if buffer is not None
        ]

    def hold(self, x: np.ndarray) -> torch.Tensor:
        """Return the vector of all parameters, which are `x` until others are taken."""
        self._host[:] = x
        if self._vector is not self._numbers:
            self._vector.copy_(self._numbers)
        return self._vector

    def learn(self, x: np.ndarray) -> torch.nn.Module:
        """Return the module with the parameters `x`, of shape (dim,), and buffers as at first."""
        self.hold(x)
        fresh = {id(buffer): buffer.clone() for _, _, buffer in self._buffers}
        for place, name, buffer in self._buffers:  # a module may also set new tensors
            place[name] = fresh[id(buffer)]
        return self.module

    def differentiate(self, loss: torch.Tensor, out: np.ndarray) -> None:
        """Write the gradient of a loss of the module into `out`, of shape (dim,).

        As `loss.backward()` does, so that layers may compute again what they need (checkpointing);
        its engine is called by itself, since all that is checked before takes as long as to
        differentiate a small layer.
        """
        one = self._one if not loss.shape and loss.dtype == self.dtype else torch.ones_like(loss)
        if self._slopes is not None:
            for part in self._parameters:
                if part.grad is None:  # at first, and if the module has called zero_grad()
                    self._add_up_in(torch.from_numpy(self._slopes))
            self._slopes.fill(0)
            _backward(loss, one)
            out[:] = self._slopes
            return
        in_place = self._vector is self._numbers and out.flags.c_contiguous
        slopes = torch.from_numpy(out) if in_place else torch.empty_like(self._vector)
        try:
            self._add_up_in(slopes.zero_())
            _backward(loss, one)
        finally:
            for part in self._parameters:
                part.grad = None
        if not in_place:
            out[:] = slopes.cpu().numpy()

    def _add_up_in(self, slopes: torch.Tensor) -> None:
        """Have gradients grow in a vector, where they will stand, layer by layer."""
        for part, place in zip(self._parameters, torch.split(slopes, self._sizes), strict=True):
            part.grad = place.view(part.shape)


def _backward(loss: torch.Tensor, one: torch.Tensor) -> None:
    """Add the gradient of a loss to those that parameters have."""
    _ENGINE.run_backward((loss,), (one,), False, False, (), True, accumulate_grad=True)
