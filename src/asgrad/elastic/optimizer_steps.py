"""An optimizer's steps, taken for one part of a module after the other; needs `torch`."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from copy import deepcopy
from typing import Any

import torch

from asgrad.elastic.layer_groups import Part

Change = tuple[Part, list[torch.Tensor | None]]
"""A part, and the gradients by which it steps."""


class Steps:
    """An optimizer that steps in some parts at a time, with the settings that a step had."""

    def __init__(self, optimizer: torch.optim.Optimizer):
        self.optimizer = optimizer
        self.under_way = False

    def groups(self) -> list[dict[str, Any]]:
        """Return the settings as they are now, group by group."""
        return [
            {name: _copied(value) for name, value in group.items() if name != "params"}
            for group in self.optimizer.param_groups
        ]

    def has_others(self, parts: Sequence[Part]) -> bool:
        """Whether there are gradients of parameters that are of no part."""
        known = {id(tensor) for part in parts for tensor in part.tensors}
        return any(
            tensor.grad is not None and id(tensor) not in known
            for group in self.optimizer.param_groups
            for tensor in group["params"]
        )

    def take(self, changes: Sequence[Change], groups: list[dict[str, Any]]) -> None:
        """Step in some parts only, each with its gradients."""
        tensors = [tensor for part, _ in changes for tensor in part.tensors]
        places = [i for part, _ in changes for i in part.groups]
        kept = [tensor.grad for tensor in tensors]
        now = self.optimizer.param_groups
        taken: list[dict[str, Any]] = [{**group, "params": []} for group in groups]
        for tensor, i in zip(tensors, places, strict=True):
            taken[i]["params"].append(tensor)
        self.optimizer.param_groups, self.under_way = taken, True
        try:
            set_gradients(tensors, [each for _, gradients in changes for each in gradients])
            with torch.inference_mode(False):  # or what it remembers could not be changed later
                type(self.optimizer).step(self.optimizer)
        finally:
            self.optimizer.param_groups, self.under_way = now, False
            set_gradients(tensors, kept)

    def save(self, part: Part) -> None:
        """Remember a part, and what the optimizer knows of it."""
        state = self.optimizer.state
        known = [
            {name: _copied(value) for name, value in state[tensor].items()}
            if tensor in state
            else None
            for tensor in part.tensors
        ]
        part.before = part.copied(), known

    def restore(self, part: Part) -> None:
        """Undo what was done since, if anything was remembered."""
        if part.before is None:
            return
        with torch.no_grad():
            for tensor, before, known in zip(part.tensors, *part.before, strict=True):
                tensor.copy_(before)
                self.optimizer.state.pop(tensor, None)
                if known is not None:
                    self.optimizer.state[tensor] = known
        part.before = None


def set_gradients(
    tensors: Iterable[torch.nn.Parameter], gradients: Iterable[torch.Tensor | None]
) -> None:
    """Give each parameter its gradient, or none."""
    for tensor, gradient in zip(tensors, gradients, strict=True):
        tensor.grad = gradient


def _copied(value: Any) -> Any:
    """Return a copy of what an optimizer remembers of a parameter, be it a list of tensors."""
    return value.clone() if isinstance(value, torch.Tensor) else deepcopy(value)
