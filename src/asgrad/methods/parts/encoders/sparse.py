# mypy: allow-untyped-defs
"""Base class of sparsifiers, which keep K coordinates of a gradient."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from asgrad.errors import AsgradError, check_flag, check_integer, check_positive
from asgrad.kernels import inlined
from asgrad.methods.parts.encoders.base import Encoder, Shapes

_DEFAULT_SHARE = 0.01
_INDEX = np.dtype(np.int32)


@inlined
def n_kept(parameters, dim):
    """Return how many of `dim` coordinates a sparsifier keeps, at least one.

    It is parameters[0], or the fraction parameters[1] of `dim` if parameters[0] is 0.
    """
    k = int(parameters[0])
    if k == 0:
        k = int(parameters[1] * dim + 0.5)
    return min(max(k, 1), dim)


@dataclass(frozen=True)
class Sparse(Encoder):
    """Base class of encoders that keep K of d coordinates and send int32 indices and values.

    Parameters
    ----------
    share : float in (0, 1], optional
        Fraction K/d of coordinates to keep (at least one). Defaults to 0.01 unless `k` is given.
    k : int >= 1, optional
        Number K of coordinates to keep; at most the model dimension.
    feedback : bool
        Use error feedback: add the unsent coordinates to the worker's next gradient.
    """

    share: float | None = None
    k: int | None = None
    feedback: bool = False

    lists_kept: ClassVar[bool] = True
    sends_codes: ClassVar[bool] = True

    def __post_init__(self) -> None:
        name = type(self).__name__
        check_flag(name, "feedback", self.feedback)
        if self.k is not None:
            check_integer(name, "k", self.k, minimum=1)
            if self.share is not None:
                raise AsgradError(
                    f"{name}: pass either share or k, not both, got share={self.share} and "
                    f"k={self.k}."
                )
        if self.share is not None and not check_positive(name, "share", self.share) <= 1:
            raise AsgradError(f"{name}: share must lie in (0, 1], got {self.share:g}.")

    def fitted(self, dim: int, shapes: Shapes = ()) -> Sparse:
        """Return this encoder; raise if `k` exceeds the model dimension `dim`."""
        if self.k is not None and self.k > dim:
            raise AsgradError(
                f"{type(self).__name__}: k must be at most {dim} (the model dimension), got "
                f"{self.k}."
            )
        return self

    def parameters(self) -> np.ndarray:
        """Return the kernel's parameters: the count (or 0) and fraction of kept coordinates."""
        return np.array([self.k or 0, _DEFAULT_SHARE if self.share is None else self.share])

    def n_kept(self, dim: int) -> int:
        """Return the number K of coordinates kept in dimension `dim`."""
        return int(n_kept.py_func(self.parameters(), dim))

    def n_bytes(self, dim: int, itemsize: int) -> int:
        """Return the size in bytes of the indices and values of the kept coordinates."""
        return self.n_kept(dim) * (_INDEX.itemsize + itemsize)

    def pack(self, g: np.ndarray, scratch: np.ndarray) -> bytes:
        """Return the indices and values of the kept coordinates."""
        indices = scratch[1 : 1 + scratch[0]] if scratch[0] >= 0 else np.arange(len(g))
        # The kernel may not list zeros that it keeps. Pad with index 0, so the payload has K
        # entries.
        indices = np.pad(indices, (0, max(0, self.n_kept(len(g)) - indices.size)))
        return indices.astype(_INDEX).tobytes() + g[indices, 0].tobytes()

    def unpack(self, code: bytes, dim: int, dtype: str) -> np.ndarray:
        """Decode the bytes that a worker sent into a gradient of shape (dim, 1)."""
        g = np.zeros((dim, 1), dtype)
        n = len(code) // (_INDEX.itemsize + g.itemsize)
        indices = np.frombuffer(code, _INDEX, n)
        g[indices, 0] = np.frombuffer(code, g.dtype, n, offset=n * _INDEX.itemsize)
        return g
