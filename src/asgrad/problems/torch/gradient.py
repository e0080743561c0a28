"""A module that computes one gradient after the other; needs the extra `torch`."""

from __future__ import annotations

import copy
from collections.abc import Sequence
from itertools import accumulate
from typing import Any

import numpy as np
import torch

from asgrad.errors import AsgradError
from asgrad.problems.torch.shards import BatchBuffer

_ENGINE: Any = torch.autograd.Variable._execution_engine
_LARGE = 1 << 24  # bytes


def is_large(x: np.ndarray | torch.Tensor) -> bool:
    """Say whether a model is not to be there once more, for its gradient or an evaluation."""
    return x.nbytes > _LARGE


class ModuleReplica:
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
    shared : sequence of numpy.ndarray
        Of shape (dim,). A model that is one of them is not copied: the parameters lie on it.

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
        shared: Sequence[np.ndarray] = (),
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
        self._shared = {_address(place): place for place in shared}
        self._views = {_address(self._host): [part.data for part in self._parameters]}
        """What the parameters are, by the address of their model."""
        self._lies_at = _address(self._host)
        self._starts = [part.data_ptr() for part in self._parameters]
        self._mark = 0
        """Of the shared model, before the module was called."""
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
        self._places = (
            [] if self._slopes is None else self._pieces_of(torch.from_numpy(self._slopes))
        )
        if self._places:
            self._add_up_in(self._places)
        self.batch_buffer: BatchBuffer | None = None
        """Where its thread gathers rows."""
        self._buffers = [
            (part._buffers, name, buffer)
            for part in self.module.modules()
            for name, buffer in part._buffers.items()
            if buffer is not None
        ]

    def load_parameters(self, x: np.ndarray) -> torch.Tensor:
        """Return the vector of all parameters, which are `x` until others are taken."""
        if self._shared:
            is_shared = x.flags.c_contiguous and _address(x) in self._shared
            self._lie_at(_address(x if is_shared else self._host))
            if is_shared:
                self._mark = _mark_of(x)
                return torch.from_numpy(x)
        self._host[:] = x
        if self._vector is not self._numbers:
            self._vector.copy_(self._numbers)
        return self._vector

    def _lie_at(self, address: int) -> None:
        """Let the parameters be views of the model at an address."""
        if address == self._lies_at:
            return
        if address not in self._views:
            self._views[address] = self._pieces_of(torch.from_numpy(self._shared[address]))
        for part, view in zip(self._parameters, self._views[address], strict=True):
            part.data = view
        self._lies_at, self._starts = address, [part.data_ptr() for part in self._parameters]

    def prepare(self, x: np.ndarray) -> torch.nn.Module:
        """Return the module with the parameters `x`, of shape (dim,), and buffers as at first."""
        self.load_parameters(x)
        self._forget_gradients()
        fresh = {id(buffer): buffer.clone() for _, _, buffer in self._buffers}
        for place, name, buffer in self._buffers:  # a module may also set new tensors
            place[name] = fresh[id(buffer)]
        return self.module

    def differentiate(
        self, loss: torch.Tensor, out: np.ndarray, needed: tuple[int, int] | None = None
    ) -> None:
        """Write the gradient of a loss of the module into `out`, of shape (dim,); 0 in tensors that
        have none of the coordinates that are `needed`, from where to where.

        As `loss.backward()` does, so that layers may compute again what they need (checkpointing);
        its engine is called by itself, since all that is checked before takes as long as to
        differentiate a small layer.
        """
        self._check_parameters()
        some = self._within(*needed) if needed and needed != (0, out.size) else ()
        one = self._one if not loss.shape and loss.dtype == self.dtype else torch.ones_like(loss)
        if self._slopes is not None:
            self._add_up_in(self._places)
            backward(loss, one, some)
            out[:] = self._slopes
            return
        in_place = self._vector is self._numbers and out.flags.c_contiguous
        slopes = torch.from_numpy(out) if in_place else torch.empty_like(self._vector)
        try:
            self._add_up_in(self._pieces_of(slopes))
            backward(loss, one, some)
        finally:
            self._forget_gradients()
        if not in_place:
            out[:] = slopes.cpu().numpy()

    def _check_parameters(self) -> None:
        """Refuse a module that has changed what others read, or no longer has the models that it is
        given: at the start it may have had nothing to clip."""
        shared = self._shared.get(self._lies_at)
        stay = list(map(torch.Tensor.data_ptr, self._parameters)) == self._starts
        if not (stay and (shared is None or _mark_of(shared) == self._mark)):
            raise AsgradError(
                "TorchProblem: the module must leave its parameters alone, got one that has "
                "changed them in the run, as if to clip them; compute with a changed copy, and do "
                "not store it."
            )

    def _within(self, first: int, end: int) -> tuple[torch.Tensor, ...]:
        """Return the parameters that have some of these coordinates."""
        places = zip(self._parameters, accumulate(self._sizes), strict=True)
        return tuple(part for part, last in places if last > first and last - part.numel() < end)

    def _pieces_of(self, slopes: torch.Tensor) -> list[torch.Tensor]:
        """Return the places of the parameters, or of their gradients, in a vector."""
        pieces = zip(torch.split(slopes, self._sizes), self._parameters, strict=True)
        return [piece.view(part.shape) for piece, part in pieces]

    def _add_up_in(self, places: list[torch.Tensor]) -> None:
        """Have gradients grow where they will stand, from what the module's call has left of them:
        it may have called backward() or zero_grad() itself."""
        for part, place in zip(self._parameters, places, strict=True):
            if (left := part.grad) is not place:
                part.grad = place.zero_() if left is None else place.copy_(left)

    def _forget_gradients(self) -> None:
        """Let the next gradient begin with nothing."""
        if self._slopes is not None:
            self._slopes.fill(0)
            return
        for part in self._parameters:
            part.grad = None


def _address(x: np.ndarray) -> int:
    """Return where an array begins."""
    return int(x.__array_interface__["data"][0])


def _mark_of(x: np.ndarray) -> int:
    """Return what changes with the bits of a model, at the speed of reading them."""
    return int(np.add.reduce(x.view(np.uint32), dtype=np.uint32))


def backward(loss: torch.Tensor, one: torch.Tensor | None = None, some: tuple = ()) -> None:
    """Add the gradient of a loss to those that parameters have: `some`, by default all."""
    one = torch.ones_like(loss) if one is None else one
    _ENGINE.run_backward((loss,), (one,), False, False, some, True, accumulate_grad=True)
