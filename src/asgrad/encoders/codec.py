"""Encoders whose kernel writes a code, and decodes it: what all of them share."""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Callable
from copy import copy
from typing import Any, ClassVar, Self

import numpy as np

from asgrad.encoders.base import Encoder, Shapes
from asgrad.kernels import inlined


class ChunkedEncoder(Encoder):
    """Pieces of a gradient are coded, each within one tensor; what is in no piece is sent as it is.

    The kernel leaves its code in `scratch`, which begins with `payload_offset` integers of working space
    and ends with room for one lane by itself.
    """

    sends_codes: ClassVar[bool] = True
    decode: ClassVar[Callable[..., Any]]
    """decode(parameters, scratch, out) writes what a code stands for into `out`, of shape
    (dim,), and leaves what is in no piece."""
    payload_offset: ClassVar[int]
    _chunks = np.zeros((0, 2), np.int64)
    """Where each begins and ends, and what else the kernel is told of it; `fitted` finds them."""
    _dim = 0

    @abstractmethod
    def chunks(self, first: int, size: int, shape: tuple[int, ...]) -> list[tuple[int, ...]]:
        """Return the pieces of the tensor of this shape that begins at number `first`.

        () is the shape of a gradient that is not known to be made of tensors.
        """

    @abstractmethod
    def n_coded(self, dim: int, itemsize: int) -> int:
        """Return the bytes of the pieces' code."""

    def fitted(self, dim: int, shapes: Shapes = ()) -> Self:
        """Return the encoder that knows its pieces."""
        if sum(math.prod(shape) for shape in shapes) != dim:
            shapes = ()  # somebody wants to know of as many numbers, whatever they are
        pieces: list[tuple[int, ...]] = [] if shapes else self.chunks(0, dim, ())
        first = 0
        for shape in shapes:
            size = math.prod(shape)
            pieces += self.chunks(first, size, shape) if size else []
            first += size
        made = copy(self)
        object.__setattr__(
            made, "_chunks", np.array(pieces, np.int64) if pieces else self._chunks[:0]
        )
        object.__setattr__(made, "_dim", dim)
        return made

    def get_chunks(self, dim: int) -> np.ndarray:
        """Return the pieces of as many numbers: its own, if it was fitted to them."""
        return (self if self._dim == dim else self.fitted(dim))._chunks

    def _uncompressed_mask(self, dim: int) -> np.ndarray:
        """Return which numbers are in no piece."""
        alone = np.ones(dim, bool)
        for first, last, *_ in self.get_chunks(dim):
            alone[first:last] = False
        return alone

    def n_scratch(self, dim: int) -> int:
        """Return room for working space, a code, and a lane by itself."""
        return self.payload_offset + -(-self.n_coded(dim, 8) // 8) + dim

    def n_bytes(self, dim: int, itemsize: int) -> int:
        """Return how long the code of a gradient is."""
        return self.n_coded(dim, itemsize) + int(self._uncompressed_mask(dim).sum()) * itemsize

    def pack(self, g: np.ndarray, scratch: np.ndarray) -> bytes:
        """Return the code that the kernel has left in `scratch`, and what is sent as it is."""
        code = scratch[self.payload_offset :].view(np.uint8)[: self.n_coded(len(g), g.itemsize)]
        return code.tobytes() + g[self._uncompressed_mask(len(g)), 0].tobytes()

    def unpack(self, code: bytes, dim: int, dtype: str) -> np.ndarray:
        """Return the gradient of a code, of shape (dim, 1)."""
        g, n_coded = np.empty((dim, 1), dtype), self.n_coded(dim, np.dtype(dtype).itemsize)
        scratch = np.zeros(self.payload_offset + -(-n_coded // 8), np.int64)
        scratch[self.payload_offset :].view(np.uint8)[:n_coded] = np.frombuffer(code, np.uint8, n_coded)
        parameters = (self if self._dim == dim else self.fitted(dim)).parameters()
        type(self).decode(parameters, scratch, g[:, 0])
        g[self._uncompressed_mask(dim), 0] = np.frombuffer(code, dtype, offset=n_coded)
        return g


@inlined
def gather_lane(g, lane, values):
    """Copy a lane to where it is one run; a single one is `values` already."""
    if g.shape[1] > 1:
        for i in range(g.shape[0]):
            values[i] = g[i, lane]


@inlined
def scatter_lane(g, lane, values):
    """Bring a lane back to its place."""
    if g.shape[1] > 1:
        for i in range(g.shape[0]):
            g[i, lane] = values[i]
