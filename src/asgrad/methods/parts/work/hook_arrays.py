"""The arrays that pass between the engine and an estimator's hooks."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy import ndarray

from asgrad.errors import short_repr


class Mistake(Exception):
    """A broken rule, before the hook and its line are added to the message."""


class HookArrays:
    """Passes NumPy arrays in both directions. `HookTensors` converts to and from tensors."""

    give: Any = staticmethod(ndarray.copy)
    """Returns a copy of one of the engine's arrays for a hook."""
    clone: Any = staticmethod(ndarray.copy)
    """Returns a copy of one of the engine's arrays for the engine."""

    def view(self, array: Any) -> Any:
        """Return one of the engine's arrays for a hook, without a copy if it `shares` it."""
        return array

    def shares(self, array: Any) -> bool:
        """Return True if a write to the `view` of `array` changes that array."""
        return True

    def protect(self, array: Any) -> Any:
        """Return one of the engine's arrays in a form through which a hook cannot change it."""
        return np.broadcast_to(array, array.shape)

    def take(self, name: str, value: object, like: Any) -> Any:
        """Return a hook's `value` as an array like `like`, if it is real and has the same shape."""
        if type(value) is ndarray and value.dtype is like.dtype and value.shape == like.shape:
            return value
        return check_array(name, value, like.shape).astype(like.dtype, copy=False)


def check_array(name: str, value: object, shape: tuple[int, ...]) -> ndarray:
    """Return the hook's `value` as an array; raise unless it is real and has the given `shape`."""
    try:
        array = np.asarray(value)
    except ValueError:  # ragged rows
        array = np.asarray(None)
    if array.dtype.kind not in "fiub":
        raise Mistake(f"{name} must be a real array of shape {shape}, got {short_repr(value)}")
    if array.shape != shape:
        raise Mistake(f"{name} must have shape {shape}, got {array.shape}")
    return array
