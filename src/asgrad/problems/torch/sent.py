"""Data on their way to other processes; needs the extra `torch`.

Of an array that Ray has put on a machine all processes there read the same memory; of a tensor each
makes a copy. So large tensors travel as arrays.
"""

from __future__ import annotations

import copy
import warnings
from contextlib import suppress
from typing import Any

import numpy as np
import torch

_LARGE = 1 << 20  # bytes
_FEW = 1000  # longer lists are of items
_DEPTH = 8


class _Array:
    """Arrives as a tensor."""

    def __init__(self, array: np.ndarray):
        self._array = array

    def __reduce__(self) -> tuple[Any, ...]:
        """Return how it becomes one."""
        return _tensor_of, (self._array,)


def _tensor_of(array: np.ndarray) -> torch.Tensor:
    """Return a tensor on an array's memory, to which nobody writes: data stay as they are."""
    with warnings.catch_warnings(action="ignore"):
        return torch.from_numpy(array)


def as_sent(data: Any, depth: int = _DEPTH) -> Any:
    """Return what arrives as `data` does, with arrays for its large tensors; `data` is not changed.

    They are looked for in tuples, lists, dicts, and the attributes of plain data sets.
    """
    with suppress(TypeError, RuntimeError):  # of another dtype, layout or device than NumPy's
        if type(data) is torch.Tensor and data.nbytes >= _LARGE and data.is_contiguous():
            return _Array(data.numpy())
    if depth == 0:
        return data
    if type(data) in (tuple, list, dict) and len(data) <= _FEW:
        parts = list(data.values() if isinstance(data, dict) else data)
        sent = [as_sent(part, depth - 1) for part in parts]
        if all(one is other for one, other in zip(sent, parts, strict=True)):
            return data
        return type(data)(zip(data, sent, strict=True) if isinstance(data, dict) else sent)
    if _is_plain(data) and (own := as_sent(vars(data), depth - 1)) is not vars(data):
        data = copy.copy(data)
        vars(data).update(own)
    return data


def _is_plain(data: Any) -> bool:
    """Say whether something is a data set that has no say in how it is sent."""
    kind, ways = type(data), ("__getstate__", "__reduce__", "__reduce_ex__")
    as_any = all(getattr(kind, way) is getattr(object, way) for way in ways)
    return as_any and hasattr(kind, "__getitem__") and hasattr(data, "__dict__")
