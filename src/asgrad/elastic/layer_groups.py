"""The parts of a module that are averaged, waited for and stepped one by one; needs `torch`."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import Any

import torch

from asgrad.errors import AsgradError


@dataclass(eq=False)
class Exchange:
    """A part's gradient of one step, on its way to being the mean over all processes."""

    part: Part
    step: int
    flat: torch.Tensor
    """The sum: gradients; for each tensor how many processes had one; how many took part."""
    work: Any
    own: torch.Tensor | None
    """What this process has put in, where it is needed once more."""
    groups: list[dict[str, Any]] | None = None
    """The optimizer's settings when `step` was called; until then nothing may step by it."""

    @property
    def has_arrived(self) -> bool:
        """Whether a step by it can be taken."""
        return self.groups is not None and bool(self.work.is_completed())

    @property
    def is_missing(self) -> bool:
        """Whether a step by it was called for, and cannot be taken yet."""
        return self.groups is not None and not self.work.is_completed()

    @property
    def stepsizes(self) -> list[float]:
        """Those of the part's tensors."""
        assert self.groups is not None
        return [float(self.groups[i]["lr"]) for i in self.part.groups]


@dataclass(eq=False)
class Part:
    """The parameters that one module holds itself."""

    name: str
    tensors: list[torch.nn.Parameter]
    groups: list[int]
    """Of the optimizer, that of each of them."""
    ready: dict[int, tuple[torch.Tensor, tuple[int, str]]] = field(default_factory=dict)
    """Those whose gradient of this step is complete: that, and its `mark_of`."""
    norm: float = 0.0
    """Of this process's gradient of the last step."""
    under_way: deque[Exchange] = field(default_factory=deque)
    used_at: int = -1
    """The last forward pass that has used it: until the next step it stays as it is."""
    before: Any = None
    """What the part and its optimizer's state were before a step by its own gradient."""
    views: dict[int, tuple[list[torch.Tensor], list[float]]] = field(default_factory=dict)
    """What a forward pass has used without some steps, and the largest stepsizes of these."""

    @property
    def is_ready(self) -> bool:
        """Whether all its gradients of this step are complete."""
        return len(self.ready) == len(self.tensors)

    @property
    def has_step(self) -> bool:
        """Whether the next step can be taken."""
        return bool(self.under_way) and self.under_way[0].has_arrived

    @property
    def was_changed(self) -> bool:
        """Whether somebody has changed a gradient after it was complete."""
        return any(
            self.tensors[i].grad is not gradient or mark_of(gradient) != mark
            for i, (gradient, mark) in self.ready.items()
        )

    def lines(self) -> list[str]:
        """Return what the part consists of, a line for each parameter."""
        return [
            f"{self.name} with a parameter of shape {tuple(tensor.shape)}, {tensor.dtype}"
            for tensor in self.tensors
        ]

    def packed(self, takes_part: bool) -> torch.Tensor:
        """Return the gradients as one vector, with the counts that follow them in an exchange."""
        found = [tensor.grad if takes_part else None for tensor in self.tensors]
        flat = [
            (torch.zeros_like(tensor) if grad is None else grad.detach()).reshape(-1)
            for tensor, grad in zip(self.tensors, found, strict=True)
        ]
        counts = [float(grad is not None) for grad in found]
        return torch.cat([*flat, flat[0].new_tensor([*counts, float(takes_part)])])

    def numbers(self, flat: torch.Tensor) -> torch.Tensor:
        """Return what `packed` has put in front of the counts."""
        return flat[: -len(self.tensors) - 1]

    def gradients(self, flat: torch.Tensor, n_processes: int) -> list[torch.Tensor | None]:
        """Return the mean of each tensor's gradients; None where no process had one."""
        sizes = [tensor.numel() for tensor in self.tensors]
        *sums, counts = flat.split([*sizes, len(sizes) + 1])
        return [
            (total / n_processes).view_as(tensor) if count > 0 else None
            for total, tensor, count in zip(sums, self.tensors, counts.tolist(), strict=False)
        ]

    def keep_view(self, step: int) -> None:
        """Remember what a forward pass uses until the missing steps are taken."""
        stepsizes = zip(*(exchange.stepsizes for exchange in self.under_way), strict=True)
        self.views[step] = self.copied(), [max(each) for each in stepsizes]

    def square_from(self, others: list[torch.Tensor], stepsizes: list[float]) -> float:
        """Return ‖x − y‖²/γ² for another state y of the part; what has no stepsize stays out."""
        total = 0.0
        with torch.no_grad():
            for tensor, other, stepsize in zip(self.tensors, others, stepsizes, strict=True):
                if stepsize > 0:
                    apart = torch.linalg.vector_norm(tensor - other, dtype=torch.float64)
                    total += float(apart / stepsize) ** 2
        return total

    def square_of_rounding(self, stepsizes: list[float]) -> float:
        """Return by how many stepsizes a step may be rounded, nearly, squared."""
        zeros = [torch.zeros((), dtype=tensor.dtype) for tensor in self.tensors]
        coarsest = max(torch.finfo(tensor.dtype).eps for tensor in self.tensors)
        return coarsest**2 * self.square_from(zeros, stepsizes)

    def copied(self) -> list[torch.Tensor]:
        """Return a copy of the parameters."""
        return [tensor.detach().clone() for tensor in self.tensors]


def mark_of(gradient: torch.Tensor) -> tuple[int, str]:
    """Return what changes with a gradient: its version, and its length, since versions miss what is
    written through `.data` or by a GradScaler."""
    return gradient._version, float(torch.linalg.vector_norm(gradient.detach())).hex()


def parts_of(module: torch.nn.Module, optimizer: torch.optim.Optimizer) -> list[Part]:
    """Return the module's parts, in its order; refuse an optimizer that has something else.

    A parameter that several modules share belongs to the first.
    """
    stepped = {
        id(tensor): (tensor, i)
        for i, group in enumerate(optimizer.param_groups)
        for tensor in group["params"]
        if tensor.requires_grad
    }
    parts, seen = [], set[int]()
    for name, module_part in module.named_modules():
        tensors = [
            tensor
            for tensor in module_part.parameters(recurse=False)
            if id(tensor) in stepped and id(tensor) not in seen
        ]
        seen.update(map(id, tensors))
        for kind in dict.fromkeys(tensor.dtype for tensor in tensors):
            same = [tensor for tensor in tensors if tensor.dtype == kind]
            groups = [stepped[id(tensor)][1] for tensor in same]
            parts.append(Part(name or "the module itself", same, groups))
    if not parts or len(seen) < len(stepped):
        raise AsgradError(
            "Scheduler: the optimizer must step parameters of the module, and no others, got "
            f"{len(stepped)} that require a gradient, {len(seen)} of them the module's."
        )
    elsewhere = next((t for t, _ in stepped.values() if t.device.type != "cpu"), None)
    if elsewhere is not None:
        raise AsgradError(
            f"Scheduler: parameters must be on the CPU, got one on {elsewhere.device}; gloo "
            "averages there."
        )
    if any(tensor.is_complex() for tensor, _ in stepped.values()):
        raise AsgradError(
            "Scheduler: parameters must be real, got a complex one; keep its two parts as one real "
            "parameter, and take torch.view_as_complex of it."
        )
    return parts
