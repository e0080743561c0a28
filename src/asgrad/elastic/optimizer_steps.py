"""Optimizer steps applied to a subset of the layer groups. Requires `torch`."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from copy import deepcopy
from typing import Any

import torch

from asgrad.elastic.layer_groups import LayerGroup

Change = tuple[LayerGroup, list[torch.Tensor | None]]
"""A layer group and the gradients with which to update it."""


class LayerwiseOptimizer:
    """Wrapper that runs an optimizer on selected layer groups with saved hyperparameters."""

    def __init__(self, optimizer: torch.optim.Optimizer):
        self.optimizer = optimizer
        self.in_flight = False

    def groups(self) -> list[dict[str, Any]]:
        """Return a copy of the current hyperparameters of each parameter group."""
        return [
            {name: _copy_value(value) for name, value in group.items() if name != "params"}
            for group in self.optimizer.param_groups
        ]

    def has_others(self, parts: Sequence[LayerGroup]) -> bool:
        """Return True if an optimizer parameter outside `parts` has a gradient."""
        known = {id(tensor) for part in parts for tensor in part.tensors}
        return any(
            tensor.grad is not None and id(tensor) not in known
            for group in self.optimizer.param_groups
            for tensor in group["params"]
        )

    def take(self, changes: Sequence[Change], groups: list[dict[str, Any]]) -> None:
        """Update only the layer groups in `changes`, using the hyperparameters `groups`."""
        tensors = [tensor for part, _ in changes for tensor in part.tensors]
        group_indices = [i for part, _ in changes for i in part.groups]
        saved_gradients = [tensor.grad for tensor in tensors]
        original_groups = self.optimizer.param_groups
        active_groups: list[dict[str, Any]] = [{**group, "params": []} for group in groups]
        for tensor, i in zip(tensors, group_indices, strict=True):
            active_groups[i]["params"].append(tensor)
        self.optimizer.param_groups, self.in_flight = active_groups, True
        try:
            set_gradients(tensors, [gradient for _, gradients in changes for gradient in gradients])
            with torch.inference_mode(False):  # state created in inference mode is immutable
                type(self.optimizer).step(self.optimizer)
        finally:
            self.optimizer.param_groups, self.in_flight = original_groups, False
            set_gradients(tensors, saved_gradients)

    def save(self, part: LayerGroup) -> None:
        """Save a layer group's parameters and optimizer state for `restore`."""
        state = self.optimizer.state
        saved_state = [
            {name: _copy_value(value) for name, value in state[tensor].items()}
            if tensor in state
            else None
            for tensor in part.tensors
        ]
        part.before = part.copy_parameters(), saved_state

    def restore(self, part: LayerGroup) -> None:
        """Restore the parameters and optimizer state saved by `save`, if any."""
        if part.before is None:
            return
        with torch.no_grad():
            for tensor, before, saved_state in zip(part.tensors, *part.before, strict=True):
                tensor.copy_(before)
                self.optimizer.state.pop(tensor, None)
                if saved_state is not None:
                    self.optimizer.state[tensor] = saved_state
        part.before = None


def set_gradients(
    tensors: Iterable[torch.nn.Parameter], gradients: Iterable[torch.Tensor | None]
) -> None:
    """Set the `grad` attribute of each parameter; None clears it."""
    for tensor, gradient in zip(tensors, gradients, strict=True):
        tensor.grad = gradient


def _copy_value(value: Any) -> Any:
    """Return a deep copy of an optimizer state entry or hyperparameter."""
    return value.clone() if isinstance(value, torch.Tensor) else deepcopy(value)
