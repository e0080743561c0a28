"""Data on their way to other processes; needs the extra `torch`.

Of an array that Ray has put on a machine all processes there read the same memory; of a tensor each
makes a copy. So large tensors travel as arrays.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

import numpy as np
import torch

_LARGE = 1 << 20  # bytes
_FEW = 1000  # longer lists are of items
_DEPTH = 12


class _StandIn:
    """Arrives as what a function makes, which is then given a state."""

    def __init__(self, make: Callable[[Any], Any], said: Any):
        self._make, self._said = make, said
        self.state: Any = None

    def __reduce__(self) -> tuple[Any, ...]:
        """Return how it becomes that."""
        return self._make, (self._said,), self.state


def _tensor_of(array: np.ndarray) -> torch.Tensor:
    """Return a tensor on an array's memory, to which nobody writes: data stay as they are."""
    with warnings.catch_warnings(action="ignore"):
        return torch.from_numpy(array)


def _blank(kind: Any) -> Any:
    """Return an object of a class, without attributes."""
    return kind.__new__(kind)


def prepare_for_pickling(data: Any, known: dict[int, Any] | None = None, depth: int = _DEPTH) -> Any:
    """Return what arrives as `data` does, with arrays for its large tensors; `data` is not changed.

    They are looked for in tuples, lists, dicts, and the attributes of plain data sets. What stands
    in several places is sent once: `known` has what it became, by its id.
    """
    known = {} if known is None else known
    if id(data) in known or depth == 0:
        return known.get(id(data), data)
    inner = partial(prepare_for_pickling, known=known, depth=depth - 1)
    made: Any
    if type(data) is torch.Tensor:
        with suppress(TypeError, RuntimeError):  # of another dtype, layout or device than NumPy's
            if data.nbytes >= _LARGE and data.is_contiguous():
                known[id(data)] = _StandIn(_tensor_of, data.numpy())
    elif type(data) is dict and len(data) <= _FEW:
        made = known[id(data)] = {}
        made.update({name: inner(part) for name, part in data.items()})
    elif type(data) is list and len(data) <= _FEW:
        made = known[id(data)] = []
        made.extend(map(inner, data))
    elif type(data) is tuple and len(data) <= _FEW:
        return tuple(map(inner, data))
    elif _is_plain(data):
        made = known[id(data)] = _StandIn(_blank, type(data))
        made.state = inner(vars(data)) or None
    return known.get(id(data), data)


def _is_plain(data: Any) -> bool:
    """Say whether something is a data set that is all in its attributes, and has no say in how it
    is sent."""
    kind, ways = type(data), ("__getstate__", "__reduce__", "__reduce_ex__", "__new__")
    as_any = all(getattr(kind, way) is getattr(object, way) for way in ways)
    has_slots = any(vars(base).get("__slots__") for base in kind.__mro__)
    return as_any and not has_slots and hasattr(kind, "__getitem__") and hasattr(data, "__dict__")
