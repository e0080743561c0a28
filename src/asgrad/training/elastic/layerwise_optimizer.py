"""Optimizer steps applied to a subset of the layer groups. Requires `torch`."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from copy import deepcopy
from typing import Any

import torch

from asgrad.training.elastic.layer_groups import LayerGroup

_GroupUpdate = tuple[LayerGroup, list[torch.Tensor | None]]
"""A layer group and the gradients with which to update it."""


class LayerwiseOptimizer:
    """Wrapper that runs an optimizer on selected layer groups with saved hyperparameters."""

    def __init__(self, optimizer: torch.optim.Optimizer):
        self.optimizer = optimizer
        self.is_stepping = False
        """Whether `step` is running, so that the optimizer's hooks must ignore the call."""

    def copy_hyperparameters(self) -> list[dict[str, Any]]:
        """Return a copy of the current hyperparameters of each parameter group."""
        return [
            {name: _copy_value(value) for name, value in group.items() if name != "params"}
            for group in self.optimizer.param_groups
        ]

    def has_other_gradients(self, layer_groups: Sequence[LayerGroup]) -> bool:
        """Return True if an optimizer parameter outside the layer groups has a gradient."""
        known = {id(tensor) for group in layer_groups for tensor in group.tensors}
        return any(
            tensor.grad is not None and id(tensor) not in known
            for group in self.optimizer.param_groups
            for tensor in group["params"]
        )

    def step(self, updates: Sequence[_GroupUpdate], hyperparameters: list[dict[str, Any]]) -> None:
        """Run one optimizer step on only the layer groups in `updates`, with `hyperparameters`."""
        tensors = [tensor for group, _ in updates for tensor in group.tensors]
        group_indices = [i for group, _ in updates for i in group.param_group_indices]
        saved_gradients = [tensor.grad for tensor in tensors]
        original_groups = self.optimizer.param_groups
        active_groups: list[dict[str, Any]] = [{**group, "params": []} for group in hyperparameters]
        for tensor, i in zip(tensors, group_indices, strict=True):
            active_groups[i]["params"].append(tensor)
        self.optimizer.param_groups, self.is_stepping = active_groups, True
        try:
            set_gradients(tensors, [gradient for _, gradients in updates for gradient in gradients])
            with torch.inference_mode(False):  # state created in inference mode is immutable
                type(self.optimizer).step(self.optimizer)
        finally:
            self.optimizer.param_groups, self.is_stepping = original_groups, False
            set_gradients(tensors, saved_gradients)

    def save(self, group: LayerGroup) -> None:
        """Save a layer group's parameters and optimizer state for `restore`."""
        state = self.optimizer.state
        saved_state = [
            {name: _copy_value(value) for name, value in state[tensor].items()}
            if tensor in state
            else None
            for tensor in group.tensors
        ]
        group.snapshot = group.copy_parameters(), saved_state

    def restore(self, group: LayerGroup) -> None:
        """Restore the parameters and optimizer state saved by `save`, if any."""
        if group.snapshot is None:
            return
        with torch.no_grad():
            for tensor, before, saved_state in zip(group.tensors, *group.snapshot, strict=True):
                tensor.copy_(before)
                self.optimizer.state.pop(tensor, None)
                if saved_state is not None:
                    self.optimizer.state[tensor] = saved_state
        group.snapshot = None


def set_gradients(
    tensors: Iterable[torch.nn.Parameter], gradients: Iterable[torch.Tensor | None]
) -> None:
    """Set the `grad` attribute of each parameter; None clears it."""
    for tensor, gradient in zip(tensors, gradients, strict=True):
        tensor.grad = gradient


def _copy_value(value: Any) -> Any:
    """Return a deep copy of an optimizer state entry or hyperparameter."""
    return value.clone() if isinstance(value, torch.Tensor) else deepcopy(value)
