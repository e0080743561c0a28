"""The conversions around an estimator's hooks, if the hooks or the engine use PyTorch tensors."""

from __future__ import annotations

from typing import Any

import numpy as np
import torch

from asgrad.methods.parts.work.hook_arrays import HookArrays, check_array


class HookTensors(HookArrays):
    """Converts the engine's arrays and tensors to tensors if `gives_tensors`, or else to arrays."""

    def __init__(self, gives_tensors: bool):
        self._gives_tensors = gives_tensors

    def give(self, array: Any) -> Any:
        """Return a copy of `array` for a hook."""
        return self.view(self.clone(array) if self.shares(array) else array)

    def clone(self, array: Any) -> Any:
        """Return a copy of `array`, of the same kind."""
        return array.copy() if isinstance(array, np.ndarray) else array.clone()

    def view(self, array: Any) -> Any:
        """Return `array` as the kind that the hooks take."""
        if isinstance(array, np.ndarray):
            return torch.from_numpy(array) if self._gives_tensors else array
        return array if self._gives_tensors else array.cpu().numpy()

    def shares(self, array: Any) -> bool:
        """Return False if the hooks need a host copy of `array`."""
        return self._gives_tensors or isinstance(array, np.ndarray) or bool(array.is_cpu)

    def protect(self, array: Any) -> Any:
        """Return `array` as a read-only array, or as a copy, because tensors are writable."""
        return self.give(array) if self._gives_tensors else super().protect(self.view(array))

    def take(self, name: str, value: Any, like: Any) -> Any:
        """Return the hook's `value`, called `name`, with the kind, dtype and device of `like`."""
        if isinstance(value, torch.Tensor):
            value = value.detach()
            if isinstance(like, torch.Tensor) and value.shape == like.shape:
                return value.to(like)
            value = value.cpu().double().numpy()  # NumPy lacks bfloat16
        if isinstance(like, np.ndarray):
            return super().take(name, value, like)
        array = check_array(name, value, tuple(like.shape))
        if not array.ndim:  # an upload would wait for the device
            return torch.full_like(like, array.item())
        return (
            torch.from_numpy(np.require(array, requirements=["C", "W"]))
            .to(like.dtype)
            .to(like.device)
        )
