"""Pickling arrays and tensors so that those which share memory still do when they are loaded."""

from __future__ import annotations

from operator import getitem
from typing import Any

import numpy as np

_MAX_BYTES = 10**9
_MAX_COMPARED = 100  # views of one array; more are taken to overlap


class SharedBuffers:
    """The reductions of views. All values must be pickled once before the pickle that counts.

    Views of an array above 1 GB are copied, and so is an array's only view.
    """

    def __init__(self) -> None:
        self._arrays: dict[int, dict[int, np.ndarray]] = {}
        """The arrays seen so far, by the ID of their base and by their own."""
        self._storages: dict[tuple[int, Any], Any] = {}

    def reduce(self, item: Any) -> Any:
        """Return the reduction of `item` if it shares its memory, or else None."""
        if type(item) is np.ndarray:
            return self._reduce_array(item)
        if (type(item).__module__, type(item).__name__) == ("torch.storage", "TypedStorage"):
            # Each tensor is pickled with its own wrapper of the storage.
            first = self._storages.setdefault((item._untyped_storage._cdata, item.dtype), item)
            return None if first is item else (getitem, ([first], 0))
        return None

    def overlaps(self, array: np.ndarray) -> bool:
        """Return True if `array` was seen, and may share memory with another array that was."""
        seen = self._arrays.get(id(array.base), {})
        others = (other for other in seen.values() if other is not array)
        return id(array) in seen and (
            len(seen) > _MAX_COMPARED or any(np.may_share_memory(array, other) for other in others)
        )

    def _reduce_array(self, array: np.ndarray) -> Any:
        base = array.base if type(array.base) is np.ndarray else array
        seen = self._arrays.setdefault(id(base), {})
        seen[id(array)] = array
        if base is array or len(seen) == 1 or not array.size:
            return None
        if base.dtype.hasobject or not base.flags.forc or base.nbytes > _MAX_BYTES:
            return None
        offset = array.ctypes.data - base.ctypes.data
        return np.ndarray, (array.shape, array.dtype, base, offset, array.strides)
