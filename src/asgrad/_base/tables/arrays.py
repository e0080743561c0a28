"""Conversions to and from Arrow arrays. Those of pyarrow import pandas, which takes 0.3 s."""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc


def from_numpy(values: np.ndarray) -> pa.Array:
    """Return a contiguous array of numbers or booleans as an Arrow array."""
    data = np.packbits(values, bitorder="little") if values.dtype == bool else values
    kind = pa.from_numpy_dtype(values.dtype)
    return pa.Array.from_buffers(kind, values.size, [None, pa.py_buffer(data)])


def from_texts(texts: Iterable[str]) -> pa.Array:
    """Return at least one string as an Arrow array. The strings must have no null character."""
    data = "\0".join(texts).encode()
    buffers = [None, pa.py_buffer(np.array([0, len(data)], np.int32)), pa.py_buffer(data)]
    return pc.split_pattern(pa.Array.from_buffers(pa.string(), 1, buffers), "\0").values


def to_numpy(array: pa.Array, dtype: type, null: float = 0) -> np.ndarray:
    """Return an Arrow array of numbers or booleans as a read-only array; nulls become `null`."""
    stored = np.dtype(np.uint8 if dtype is bool else dtype)
    array = array.cast(pa.from_numpy_dtype(stored), safe=False)
    if array.null_count:
        array = pc.coalesce(array, from_numpy(np.array([null], stored))[0])
    values: np.ndarray = np.frombuffer(
        array.buffers()[1] or b"", dtype, len(array), array.offset * stored.itemsize
    )
    values.flags.writeable = False
    return values


def is_filled(texts: pa.Array) -> pa.Array:
    """Return the mask of the strings that are not empty."""
    return pc.binary_length(texts).cast(pa.bool_())
