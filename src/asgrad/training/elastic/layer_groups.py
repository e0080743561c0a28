"""Layer groups: the units in which gradients are averaged and applied. Requires `torch`."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import Any

import torch

from asgrad.errors import AsgradError


@dataclass(eq=False)
class Exchange:
    """An asynchronous all-reduce of one layer group's gradient for one step."""

    layer_group: LayerGroup
    step: int
    flat: torch.Tensor
    """All-reduce buffer: gradients, number of contributors per tensor, number of participants."""
    work: Any
    """The `torch.distributed` handle of the all-reduce."""
    local: torch.Tensor | None
    """Copy of this process's buffer, if the rule substitutes local gradients for late averages."""
    hyperparameters: list[dict[str, Any]] | None = None
    """The optimizer's settings at `optimizer.step()`; None until then, which blocks the update."""

    @property
    def has_arrived(self) -> bool:
        """Whether the all-reduce is complete and `optimizer.step()` was called for it."""
        return self.hyperparameters is not None and bool(self.work.is_completed())

    @property
    def is_missing(self) -> bool:
        """Whether `optimizer.step()` was called but the all-reduce is still running."""
        return self.hyperparameters is not None and not self.work.is_completed()

    @property
    def stepsizes(self) -> list[float]:
        """Learning rate of each tensor of the layer group."""
        assert self.hyperparameters is not None
        return [float(self.hyperparameters[i]["lr"]) for i in self.layer_group.param_group_indices]


@dataclass(eq=False)
class LayerGroup:
    """The parameters of one dtype that a submodule owns directly, and their pending updates."""

    name: str
    tensors: list[torch.nn.Parameter]
    param_group_indices: list[int]
    """Index of each tensor's parameter group in the optimizer."""
    ready: dict[int, tuple[torch.Tensor, tuple[int, str]]] = field(default_factory=dict)
    """The gradients of this step that are complete, with their fingerprints, by tensor index."""
    norm: float = 0.0
    """Norm of this process's most recent gradient."""
    in_flight: deque[Exchange] = field(default_factory=deque)
    used_at: int = -1
    """Last step whose forward pass used the group, which then stays fixed during that step."""
    snapshot: tuple[list[torch.Tensor], list[dict[str, Any] | None]] | None = None
    """Parameters and optimizer state saved before a provisional step with the local gradient."""
    views: dict[int, tuple[list[torch.Tensor], list[float]]] = field(default_factory=dict)
    """By step: the stale parameters used, and each tensor's largest pending stepsize."""

    @property
    def is_ready(self) -> bool:
        """Whether all gradients of the group for this step are complete."""
        return len(self.ready) == len(self.tensors)

    @property
    def has_update(self) -> bool:
        """Whether the oldest pending update can be applied."""
        return bool(self.in_flight) and self.in_flight[0].has_arrived

    @property
    def was_changed(self) -> bool:
        """Whether a gradient was modified or replaced after the backward pass had computed it."""
        return any(
            self.tensors[i].grad is not gradient or compute_fingerprint(gradient) != fingerprint
            for i, (gradient, fingerprint) in self.ready.items()
        )

    def describe(self) -> list[str]:
        """Return one line per parameter, for comparing models across processes."""
        return [
            f"{self.name} with a parameter of shape {tuple(tensor.shape)}, {tensor.dtype}"
            for tensor in self.tensors
        ]

    def pack_gradients(self, takes_part: bool) -> torch.Tensor:
        """Return the all-reduce buffer: the flattened gradients, followed by counts.

        The counts are one flag per tensor that has a gradient, and the flag `takes_part`, which is
        False in a process that has finished training.
        """
        gradients = [tensor.grad if takes_part else None for tensor in self.tensors]
        flat = [
            (torch.zeros_like(tensor) if grad is None else grad.detach()).reshape(-1)
            for tensor, grad in zip(self.tensors, gradients, strict=True)
        ]
        counts = [float(grad is not None) for grad in gradients]
        return torch.cat([*flat, flat[0].new_tensor([*counts, float(takes_part)])])

    def strip_counts(self, flat: torch.Tensor) -> torch.Tensor:
        """Return the gradient entries of an all-reduce buffer, without the trailing counts."""
        return flat[: -len(self.tensors) - 1]

    def unpack_gradients(self, flat: torch.Tensor, n_processes: int) -> list[torch.Tensor | None]:
        """Return each tensor's mean gradient from an all-reduce buffer; None if it has none."""
        sizes = [tensor.numel() for tensor in self.tensors]
        *sums, counts = flat.split([*sizes, len(sizes) + 1])
        return [
            (total / n_processes).view_as(tensor) if count > 0 else None
            for total, tensor, count in zip(sums, self.tensors, counts.tolist(), strict=False)
        ]

    def save_view(self, step: int) -> None:
        """Save the stale parameters used at `step`, to measure their error later."""
        stepsizes = zip(*(exchange.stepsizes for exchange in self.in_flight), strict=True)
        self.views[step] = self.copy_parameters(), [max(per_tensor) for per_tensor in stepsizes]

    def squared_distance(self, others: list[torch.Tensor], stepsizes: list[float]) -> float:
        """Return ‖x − y‖²/γ² for parameters x and `others` y, skipping tensors with γ = 0."""
        total = 0.0
        with torch.no_grad():
            for tensor, other, stepsize in zip(self.tensors, others, stepsizes, strict=True):
                if stepsize > 0:
                    distance = torch.linalg.vector_norm(tensor - other, dtype=torch.float64)
                    total += float(distance / stepsize) ** 2
        return total

    def squared_rounding_error(self, stepsizes: list[float]) -> float:
        """Estimate the squared rounding error of one step, in units of the stepsize."""
        zeros = [torch.zeros((), dtype=tensor.dtype) for tensor in self.tensors]
        coarsest = max(torch.finfo(tensor.dtype).eps for tensor in self.tensors)
        return coarsest**2 * self.squared_distance(zeros, stepsizes)

    def copy_parameters(self) -> list[torch.Tensor]:
        """Return a copy of the parameters."""
        return [tensor.detach().clone() for tensor in self.tensors]


def compute_fingerprint(gradient: torch.Tensor) -> tuple[int, str]:
    """Return a gradient's version counter and norm, to detect modifications.

    The version alone misses writes through `.data` or by a GradScaler.
    """
    return gradient._version, float(torch.linalg.vector_norm(gradient.detach())).hex()


def make_layer_groups(
    module: torch.nn.Module, optimizer: torch.optim.Optimizer
) -> list[LayerGroup]:
    """Return the layer groups of a module, in module order.

    A parameter shared by several submodules belongs to the first. Raises `AsgradError` unless all
    parameters of the optimizer belong to the module, are real and are on the CPU.
    """
    optimized = {
        id(tensor): (tensor, i)
        for i, group in enumerate(optimizer.param_groups)
        for tensor in group["params"]
        if tensor.requires_grad
    }
    layer_groups, seen = [], set[int]()
    for name, submodule in module.named_modules():
        tensors = [
            tensor
            for tensor in submodule.parameters(recurse=False)
            if id(tensor) in optimized and id(tensor) not in seen
        ]
        seen.update(map(id, tensors))
        for dtype in dict.fromkeys(tensor.dtype for tensor in tensors):
            same_dtype = [tensor for tensor in tensors if tensor.dtype == dtype]
            indices = [optimized[id(tensor)][1] for tensor in same_dtype]
            layer_groups.append(LayerGroup(name or "the module itself", same_dtype, indices))
    if not layer_groups or len(seen) < len(optimized):
        raise AsgradError(
            "Scheduler: the optimizer must contain only parameters of the module, and at "
            f"least one, got {len(optimized)} trainable parameters, of which {len(seen)} belong "
            "to the module."
        )
    off_cpu = next((t for t, _ in optimized.values() if t.device.type != "cpu"), None)
    if off_cpu is not None:
        raise AsgradError(
            "Scheduler: parameters must be on the CPU, where gloo averages them, got one on "
            f"{off_cpu.device}; call module.cpu()."
        )
    if any(tensor.is_complex() for tensor, _ in optimized.values()):
        raise AsgradError(
            "Scheduler: parameters must be real, got a complex one; store it as a real "
            "parameter and call torch.view_as_complex in forward()."
        )
    return layer_groups
