# mypy: allow-untyped-defs
"""Updates that stay compressed on the server for as long as possible.

Decoding an update into an array of its own, checking that array and adding it to a sum would
traverse the size of the model four times. Here each block is decoded in the cache. The sum of a few
updates is not stored at all, but computed block by block during the server's step.
"""

from __future__ import annotations

from copy import copy
from typing import Self

import numpy as np
from numba import types

from asgrad._base.parallel import for_ranges
from asgrad.kernels import inlined, noinline
from asgrad.methods.parts.encoders.four_levels import add_scaled_int2z
from asgrad.methods.parts.encoders.wire_formats import (
    BLOCK,
    INT2Z,
    add_dequantized,
    block_offset,
    check_payload,
    format_index,
    is_finite_payload,
)

_MAX_TERMS = 4  # decoding more would delay a step for longer than reading their stored sum
_NO_PAYLOAD = np.frombuffer(b"", np.uint8)

Terms = tuple[int, tuple[np.ndarray, ...], np.ndarray]
"""For kernels: the format, a fixed number of payloads, and the weights of those that count."""


def terms_type(f: types.Type) -> types.Type:
    """Return the Numba type of `Terms` for the float type `f`."""
    payload = types.Array(types.uint8, 1, "C", readonly=True)
    return types.Tuple((types.int64, types.UniTuple(payload, _MAX_TERMS), f[::1]))


def empty_terms(dtype: np.dtype) -> Terms:
    """Return the terms of no update."""
    return 0, (_NO_PAYLOAD,) * _MAX_TERMS, np.zeros(0, dtype)


class EncodedUpdate:
    """A pseudo-gradient of shape (dim, 1) in a wire format, or a weighted sum of a few of them.

    Products and sums are rounded as NumPy would round them, from left to right.

    Parameters
    ----------
    format : str
        The wire format.
    payload : ndarray of uint8
        The payload, which is not copied.
    dim : int
        Number of values.
    dtype : str
        Their floating-point type.

    Raises
    ------
    AsgradError
        If the payload has a wrong size or a negative scale.
    """

    def __init__(self, format: str, payload: np.ndarray, dim: int, dtype: str):
        self._format = format
        self._payloads: tuple[np.ndarray, ...] = (check_payload("decode", format, payload, dim),)
        self._weights = np.ones(1, dtype)
        self.shape = (dim, 1)
        self.dtype = np.dtype(dtype)

    @property
    def is_finite(self) -> bool:
        """Whether all payloads decode to finite values."""
        return all(is_finite_payload(self._format, payload) for payload in self._payloads)

    @property
    def terms(self) -> Terms:
        """The argument of `sum_block`."""
        padding = (_NO_PAYLOAD,) * (_MAX_TERMS - len(self._payloads))
        return format_index(self._format), self._payloads + padding, self._weights

    def times(self, weight: float) -> Self:
        """Return `weight` times a worker's update."""
        assert self._weights.tolist() == [1]
        product = copy(self)
        product._weights = np.array([weight], self.dtype)
        return product

    def plus(self, other: Self) -> Self | None:
        """Return the sum with an update of the same run, or None if it has too many terms."""
        if len(self._payloads + other._payloads) > _MAX_TERMS:
            return None
        total = copy(self)
        total._payloads = self._payloads + other._payloads
        total._weights = np.append(self._weights, other._weights)
        return total

    def __getitem__(self, rows: np.ndarray) -> np.ndarray:
        """Return the values in `rows`, an array of indices. Ascending ones are decoded fastest."""
        if rows.size and not 0 <= rows.min() <= rows.max() < self.shape[0]:
            raise IndexError(f"rows must be in [0, {self.shape[0]})")
        out = np.empty(rows.size, self.dtype)
        _take(self.terms, self.shape[0], rows, out, np.empty((2, BLOCK), self.dtype))
        return out[:, None]

    def decode(self, out: np.ndarray | None = None) -> np.ndarray:
        """Return the values, in the array `out` or in a new one."""
        out = np.empty(self.shape, self.dtype) if out is None else out
        self._write(out, overwrites=True)
        return out

    def add_to(self, total: np.ndarray) -> None:
        """Add the values to `total`."""
        self._write(total, overwrites=False)

    def _write(self, total: np.ndarray, overwrites: bool) -> None:
        assert (total.shape, total.dtype, total.flags.carray) == (self.shape, self.dtype, True)
        terms = self.terms

        def write_range(begin: int, end: int) -> None:
            scratch = np.empty(BLOCK, self.dtype)
            _sum_range(terms, begin, total.reshape(-1)[begin:end], overwrites, scratch)

        for_ranges(len(total), write_range)


Gradient = np.ndarray | EncodedUpdate


def as_array(gradient: Gradient) -> np.ndarray:
    """Return `gradient`, decoded if necessary."""
    return gradient.decode() if isinstance(gradient, EncodedUpdate) else gradient


@inlined
def sum_block(terms, first, out, overwrites, scratch):
    """Add the block of `terms` that starts with value number `first` to `out`, or overwrite it."""
    format, payloads, weights = terms
    values = scratch[: out.size]
    if overwrites:
        for i in range(out.size):
            out[i] = -0.0  # adding to −0 keeps every bit
    for term in range(weights.size):
        block = payloads[term][block_offset(format, first) :]
        weight = weights[term]
        if format == INT2Z:
            add_scaled_int2z(block, weight, out, scratch)
            continue
        for i in range(values.size):
            values[i] = 0
        add_dequantized(format, block, values)
        for i in range(out.size):
            out[i] += weight * values[i]


@noinline
def _sum_range(terms, begin, out, overwrites, scratch):
    """Apply `sum_block` to all blocks of `out`, whose first value is number `begin`."""
    for first in range(0, out.size, BLOCK):
        sum_block(terms, begin + first, out[first : first + BLOCK], overwrites, scratch)


@noinline
def _take(terms, dim, rows, out, scratch):
    """Write to `out` the values in `rows` of `terms`, which have `dim` values."""
    decoded = -1
    for i in range(rows.size):
        first = rows[i] - rows[i] % BLOCK
        if first != decoded:
            _sum_range(terms, first, scratch[0, : min(BLOCK, dim - first)], True, scratch[1])
            decoded = first
        out[i] = scratch[0, rows[i] - first]
