# mypy: allow-untyped-defs
"""Base class of encoders whose kernel writes a payload and then decodes it."""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Callable
from copy import copy
from typing import Any, ClassVar, Self

import numpy as np

from asgrad.kernels import inlined
from asgrad.methods.parts.encoders.base import Encoder, Shapes


class ChunkedEncoder(Encoder):
    """Base class of encoders that compress a gradient in chunks, each within one tensor.

    Values outside all chunks are sent uncompressed. The kernel decodes its own payload, so sender
    and receiver agree bitwise. `scratch` holds `payload_offset` integers of workspace, then the
    payload, then a contiguous copy of the gradient being encoded.
    """

    sends_codes: ClassVar[bool] = True
    decode: ClassVar[Callable[..., Any]]
    """The kernel decode(parameters, scratch, out), which decompresses the payload in `scratch`.

    It writes the chunks into `out`, of shape (dim,), and leaves the other values unchanged.
    """
    payload_offset: ClassVar[int]
    _chunks = np.zeros((0, 2), np.int64)
    """One row per chunk: start, stop and any further kernel parameters. Set by `fitted`."""
    _dim = 0

    @abstractmethod
    def chunks(self, first: int, size: int, shape: tuple[int, ...]) -> list[tuple[int, ...]]:
        """Return the chunks of one tensor as (start, stop, ...) tuples.

        Parameters
        ----------
        first : int
            Index of the tensor's first value in the flat gradient.
        size : int
            Number of values in the tensor.
        shape : tuple of int
            Shape of the tensor; () if the gradient is a single vector.
        """

    @abstractmethod
    def n_coded(self, dim: int, itemsize: int) -> int:
        """Return the payload size in bytes of all chunks, for `dim` values of `itemsize` bytes."""

    def fitted(self, dim: int, shapes: Shapes = ()) -> Self:
        """Return a copy with the chunks computed for `dim` values in tensors of `shapes`."""
        if sum(math.prod(shape) for shape in shapes) != dim:
            shapes = ()  # the shapes do not match this dimension, so assume a single vector
        chunks: list[tuple[int, ...]] = [] if shapes else self.chunks(0, dim, ())
        first = 0
        for shape in shapes:
            size = math.prod(shape)
            chunks += self.chunks(first, size, shape) if size else []
            first += size
        encoder = copy(self)
        object.__setattr__(
            encoder, "_chunks", np.array(chunks, np.int64) if chunks else self._chunks[:0]
        )
        object.__setattr__(encoder, "_dim", dim)
        return encoder

    def get_chunks(self, dim: int) -> np.ndarray:
        """Return the index ranges that are compressed separately in a gradient of `dim` values."""
        return (self if self._dim == dim else self.fitted(dim))._chunks

    def _uncompressed_mask(self, dim: int) -> np.ndarray:
        """Return a boolean mask of the values that belong to no chunk."""
        mask = np.ones(dim, bool)
        for first, last, *_ in self.get_chunks(dim):
            mask[first:last] = False
        return mask

    def n_scratch(self, dim: int) -> int:
        """Return the int64 length of the scratch buffer: workspace, payload and one gradient."""
        return self.payload_offset + -(-self.n_coded(dim, 8) // 8) + dim

    def n_bytes(self, dim: int, itemsize: int) -> int:
        """Return the size in bytes of the payload and the uncompressed values."""
        return self.n_coded(dim, itemsize) + int(self._uncompressed_mask(dim).sum()) * itemsize

    def pack(self, g: np.ndarray, scratch: np.ndarray) -> bytes:
        """Return the payload that the kernel left in `scratch`, then the uncompressed values."""
        payload = scratch[self.payload_offset :].view(np.uint8)[: self.n_coded(len(g), g.itemsize)]
        return payload.tobytes() + g[self._uncompressed_mask(len(g)), 0].tobytes()

    def unpack(self, code: bytes, dim: int, dtype: str) -> np.ndarray:
        """Decode the bytes that a worker sent into a gradient of shape (dim, 1)."""
        g, n_coded = np.empty((dim, 1), dtype), self.n_coded(dim, np.dtype(dtype).itemsize)
        scratch = np.zeros(self.payload_offset + -(-n_coded // 8), np.int64)
        scratch[self.payload_offset :].view(np.uint8)[:n_coded] = np.frombuffer(
            code, np.uint8, n_coded
        )
        parameters = (self if self._dim == dim else self.fitted(dim)).parameters()
        type(self).decode(parameters, scratch, g[:, 0])
        g[self._uncompressed_mask(dim), 0] = np.frombuffer(code, dtype, offset=n_coded)
        return g


@inlined
def gather_lane(g, lane, values):
    """Copy column `lane` of `g` to `values`, which is a view of `g` if there is one column."""
    if g.shape[1] > 1:
        for i in range(g.shape[0]):
            values[i] = g[i, lane]


@inlined
def scatter_lane(g, lane, values):
    """Copy `values` back to column `lane` of `g`; inverts `gather_lane`."""
    if g.shape[1] > 1:
        for i in range(g.shape[0]):
            g[i, lane] = values[i]
