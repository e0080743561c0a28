"""A thread's private copy of a module, which computes gradients with little overhead."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate
from typing import Any

import numpy as np
import torch

from asgrad.errors import AsgradError
from asgrad.problems.torch.data.batch import are_equal
from asgrad.problems.torch.data.sample_sources import BatchBuffer
from asgrad.problems.torch.modules.copying import deep_copy

_ENGINE: Any = torch.autograd.Variable._execution_engine
BATCH_NORMS = (torch.nn.BatchNorm1d, torch.nn.BatchNorm2d, torch.nn.BatchNorm3d)
_LARGE = 1 << 24  # bytes
MODIFIED = (
    "TorchProblem: the module must not modify its parameters, got one that changed them during "
    "the run (by clipping, for example); compute with a modified copy instead."
)


def is_large(x: np.ndarray | torch.Tensor | int) -> bool:
    """Return True if a model is too large to copy for each computation; an int is its bytes."""
    return (x if isinstance(x, int) else x.nbytes) > _LARGE


class ModuleReplica:
    """Copy of a module whose parameters are views of one flat vector.

    Each model is copied into that vector and the module is called normally. Swapping tensors into
    the module on every call would take longer than a small network's forward pass.

    Parameters
    ----------
    module : torch.nn.Module
        Module to copy, including its training modes.
    trained : sequence of torch.nn.Parameter
        Trainable parameters of the module, in the order of the flat vector.
    others : dict of int to torch.Tensor
        Replacements for the frozen parameters and the buffers, by id of the original.
    dtype : torch.dtype
        Data type of the models.
    device : torch.device
        Device to compute on.
    shared : sequence of numpy.ndarray
        Arrays of shape (dim,). If a model is one of them, the parameters view it without a copy.

    Raises
    ------
    AsgradError
        If the copy does not use the supplied parameters, as with TorchScript; it would not learn.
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
        self._cpu_vector = torch.empty(sum(self._sizes), dtype=dtype, device="cpu")
        self._host = self._cpu_vector.numpy()
        is_cpu = device.type == "cpu"
        self._vector = (
            self._cpu_vector if is_cpu else torch.empty(len(self._host), dtype=dtype, device=device)
        )
        segments = torch.split(self._vector, self._sizes)
        self._parameters = [
            torch.nn.Parameter(segment.view(part.shape))
            for segment, part in zip(segments, trained, strict=True)
        ]
        self._shared = {_get_address(array): array for array in shared}
        self._views = {_get_address(self._host): [part.data for part in self._parameters]}
        """Parameter views by the address of the underlying model."""
        self._current_address = _get_address(self._host)
        self._data_pointers = [part.data_ptr() for part in self._parameters]
        self.n_gradients = self.next_check = 0
        """Number of gradients so far, and the number at which `DriftMonitor` next checks them."""
        self._checksum = 0
        """Checksum of the shared model before the forward pass."""
        self._one = torch.ones((), dtype=dtype, device=device)
        replacements = dict(zip(map(id, trained), self._parameters, strict=True))
        self.module = deep_copy(module, {**others, **replacements})
        used_ids = set(map(id, self.module.parameters()))
        if not all(id(part) in used_ids for part in self._parameters):
            raise AsgradError(
                "TorchProblem: a deep copy of the module must use the parameters supplied to "
                f"it, got a {type(module).__name__} that creates new ones; for a compiled "
                "module, pass the original."
            )
        is_small = self._vector is self._cpu_vector and not is_large(self._cpu_vector)
        self._gradient = np.empty_like(self._host) if is_small else None
        """Flat gradient of a small model; accumulating in place is faster than concatenating."""
        self._gradient_views: list[torch.Tensor] = []
        if self._gradient is not None:
            self._gradient_views = self._split(torch.from_numpy(self._gradient))
            self._bind_gradients(self._gradient_views)
        self.batch_buffer: BatchBuffer | None = None
        """Reusable mini-batch buffer of the thread that owns this replica."""
        self._buffers = [
            (part._buffers, name, buffer)
            for part in self.module.modules()
            for name, buffer in part._buffers.items()
            if buffer is not None and not _ignores_buffers(part)
        ]

    def load_parameters(self, x: np.ndarray) -> torch.Tensor:
        """Set the parameters to `x` and return their flat vector, valid until the next call."""
        if self._shared:
            is_shared = x.flags.c_contiguous and _get_address(x) in self._shared
            self._bind_parameters(_get_address(x if is_shared else self._host))
            if is_shared:
                self._checksum = _compute_checksum(x)
                return torch.from_numpy(x)
        self._host[:] = x
        if self._vector is not self._cpu_vector:
            self._vector.copy_(self._cpu_vector)
            self._update_relocated()
        return self._vector

    def _update_relocated(self) -> None:
        for part, view in self._get_relocated():
            part.detach().copy_(view)

    def _get_relocated(self) -> list[tuple[torch.Tensor, torch.Tensor]]:
        """Return the parameters that no longer view the flat vector, each with its segment.

        On a GPU, `flatten_parameters()` of recurrent layers moves them to another storage.
        """
        pointers = list(map(torch.Tensor.data_ptr, self._parameters))
        if pointers == self._data_pointers:
            return []
        pairs = zip(self._parameters, self._split(self._vector), strict=True)
        return [(part, view) for part, view in pairs if part.data_ptr() != view.data_ptr()]

    def _bind_parameters(self, address: int) -> None:
        """Point the parameters at the model stored at `address`."""
        if address == self._current_address:
            return
        if address not in self._views:
            self._views[address] = self._split(torch.from_numpy(self._shared[address]))
        for part, view in zip(self._parameters, self._views[address], strict=True):
            part.data = view
        self._current_address = address
        self._data_pointers = [part.data_ptr() for part in self._parameters]

    def prepare(self, x: np.ndarray) -> torch.nn.Module:
        """Return the module with parameters `x`, its initial buffers and no gradients."""
        self.load_parameters(x)
        self._reset_gradients()
        return self._with_initial_buffers()

    def view_model(self, x: torch.Tensor) -> None:
        """Make the parameters views of the flat CPU tensor `x`, until `forget_models`."""
        if (address := x.data_ptr()) not in self._views:
            self._views[address] = self._split(x)
        self._bind_parameters(address)

    def forget_models(self) -> None:
        """Make the parameters views of their own vector again, and release the other models."""
        address = _get_address(self._host)
        self._bind_parameters(address)
        self._views = {address: self._views[address]}

    def prepare_current(self) -> torch.nn.Module:
        """Like `prepare`, for the model that the parameters now view."""
        self._update_relocated()
        self._version = self._vector._version
        for part in self._parameters:
            part.grad = None
        return self._with_initial_buffers()

    def take_gradients(self, loss: torch.Tensor) -> list[torch.Tensor]:
        """Return the gradient of `loss` as dense tensors on the device that share no memory."""
        if self._vector._version != self._version:  # it would change the model of the run
            raise AsgradError(MODIFIED)
        if self._vector is self._cpu_vector:  # on other devices, this can read from them
            self._check_parameters()
        backward(loss)
        gradients, addresses = [], set()
        for part in self._parameters:
            gradient = torch.zeros_like(part) if part.grad is None else part.grad.to_dense()
            address = gradient.untyped_storage().data_ptr()  # autograd may return views of one
            gradients.append(gradient.clone() if address in addresses else gradient)
            addresses.add(address)
            part.grad = None
        return gradients

    def release(self) -> None:
        """Empty the parameters, which a module with a reference cycle would keep in memory."""
        for part in self._parameters:
            part.grad, part.data = None, part.new_empty(0)

    def _with_initial_buffers(self) -> torch.nn.Module:
        fresh = {id(buffer): buffer.clone() for _, _, buffer in self._buffers}
        for layer_buffers, name, buffer in self._buffers:  # the module may have reassigned them
            layer_buffers[name] = fresh[id(buffer)]
        return self.module

    def differentiate(
        self, loss: torch.Tensor, out: np.ndarray, needed: tuple[int, int] | None = None
    ) -> None:
        """Write the gradient of `loss` into `out`, of shape (dim,).

        With `needed` = (start, end), tensors outside that coordinate range get a zero gradient.
        This acts like `loss.backward()`, so activation checkpointing works, but it calls the
        autograd engine directly: the usual argument checks cost as much as differentiating a small
        layer.
        """
        self._check_parameters()
        inputs = self._select_parameters(*needed) if needed and needed != (0, out.size) else ()
        one = self._one if not loss.shape and loss.dtype == self.dtype else torch.ones_like(loss)
        if self._gradient is not None:
            self._bind_gradients(self._gradient_views)
            backward(loss, one, inputs)
            out[:] = self._gradient
            return
        in_place = self._vector is self._cpu_vector and out.flags.c_contiguous
        gradient = torch.from_numpy(out) if in_place else torch.empty_like(self._vector)
        try:
            self._bind_gradients(self._split(gradient))
            backward(loss, one, inputs)
        finally:
            self._reset_gradients()
        if not in_place:
            torch.from_numpy(out).copy_(gradient)

    def find_unused(self, loss: torch.Tensor) -> set[int]:
        """Return the indices of the parameters whose `grad` stays None in `loss.backward()`."""
        for part in self._parameters:
            part.grad = None
        backward(loss)
        unused = {i for i, part in enumerate(self._parameters) if part.grad is None}
        for part in self._parameters:
            part.grad = None
        return unused

    def _check_parameters(self) -> None:
        """Raise if the module modified a shared model or replaced its parameters' storage.

        The checks at construction can miss this: the initial model may need no clipping.
        """
        shared = self._shared.get(self._current_address)
        same_storage = list(map(torch.Tensor.data_ptr, self._parameters)) == self._data_pointers
        if not same_storage and self._vector is not self._cpu_vector:
            same_storage = all(are_equal(part, view) for part, view in self._get_relocated())
        if not (same_storage and (shared is None or _compute_checksum(shared) == self._checksum)):
            raise AsgradError(MODIFIED)

    def _select_parameters(self, first: int, end: int) -> tuple[torch.Tensor, ...]:
        """Return the parameters that overlap the coordinate range [first, end)."""
        ends = zip(self._parameters, accumulate(self._sizes), strict=True)
        return tuple(part for part, last in ends if last > first and last - part.numel() < end)

    def _split(self, flat: torch.Tensor) -> list[torch.Tensor]:
        """Split a flat vector into views with the shapes of the parameters."""
        pairs = zip(torch.split(flat, self._sizes), self._parameters, strict=True)
        return [segment.view(part.shape) for segment, part in pairs]

    def _bind_gradients(self, views: list[torch.Tensor]) -> None:
        """Make `views` the parameters' `grad` tensors, keeping any existing gradient.

        The forward pass may itself have called backward() or zero_grad().
        """
        for part, view in zip(self._parameters, views, strict=True):
            if (existing := part.grad) is not view:
                part.grad = view.zero_() if existing is None else view.copy_(existing)

    def _reset_gradients(self) -> None:
        """Zero the flat gradient of a small model, or else set each parameter's `grad` to None."""
        if self._gradient is not None:
            self._gradient.fill(0)
            return
        for part in self._parameters:
            part.grad = None


def _ignores_buffers(layer: torch.nn.Module) -> bool:
    """Return True for a BatchNorm that normalizes with the statistics of each batch only."""
    return type(layer) in BATCH_NORMS and layer.training and not layer.track_running_stats


def _get_address(x: np.ndarray) -> int:
    """Return the memory address of an array's first element."""
    return int(x.__array_interface__["data"][0])


def _compute_checksum(x: np.ndarray) -> int:
    """Return a checksum of a model that is as fast as reading it."""
    return int(np.add.reduce(x.view(np.uint32), dtype=np.uint32))


def backward(loss: torch.Tensor, one: torch.Tensor | None = None, inputs: tuple = ()) -> None:
    """Accumulate the gradient of `loss` into `inputs`, by default into all parameters."""
    one = torch.ones_like(loss) if one is None else one
    _ENGINE.run_backward((loss,), (one,), False, False, inputs, True, accumulate_grad=True)
