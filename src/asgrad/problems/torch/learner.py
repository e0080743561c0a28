"""A module that computes one gradient after the other; needs the extra `torch`."""

from __future__ import annotations

import copy
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch

from asgrad.errors import AsgradError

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
        parameters, one = self._parameters, self._one
        if loss.shape or loss.dtype != one.dtype:
            one = torch.ones_like(loss)
        in_place = self._vector is self._numbers and is_large(out) and out.flags.c_contiguous
        try:
            if in_place:  # it grows where it will stand, layer by layer
                out[:] = 0
                places = torch.split(torch.from_numpy(out), self._sizes)
                for part, place in zip(parameters, places, strict=True):
                    part.grad = place.view(part.shape)
            _ENGINE.run_backward((loss,), (one,), False, False, (), True, accumulate_grad=True)
            if in_place:
                return
            pieces = [
                torch.zeros_like(part) if part.grad is None else part.grad for part in parameters
            ]
            if self._vector is self._numbers:  # torch takes longer to flatten them than to copy
                np.concatenate([piece.numpy().ravel() for piece in pieces], out=out)
            else:
                out[:] = torch.cat([piece.reshape(-1) for piece in pieces]).cpu().numpy()
        finally:
            for part in parameters:
                part.grad = None
