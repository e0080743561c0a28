# mypy: allow-untyped-defs
"""An update that stays compressed on the server until it is added to a sum.

Decoding into an array of its own, checking that array and adding it would traverse the size of the
model four times. Here each block is decoded in the cache, and the sum is traversed once.
"""

from __future__ import annotations

import numpy as np

from asgrad._utils.parallel import for_ranges
from asgrad.encoders.wire_formats import (
    BLOCK,
    add_dequantized,
    block_offset,
    check_payload,
    format_index,
    is_finite_payload,
    payload_bytes,
)
from asgrad.kernels import inlined, noinline


class EncodedUpdate:
    """A worker's pseudo-gradient of shape (dim, 1), as a payload in one of the wire formats.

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
        self._payload = check_payload("decode", format, payload, dim)
        self.shape = (dim, 1)
        self.dtype = np.dtype(dtype)

    @property
    def is_finite(self) -> bool:
        """Whether all values are finite."""
        return is_finite_payload(self._format, self._payload)

    def __getitem__(self, rows: np.ndarray) -> np.ndarray:
        """Return the values in `rows`, an array of indices. Ascending ones are decoded fastest."""
        if rows.size and not 0 <= rows.min() <= rows.max() < self.shape[0]:
            raise IndexError(f"rows must be in [0, {self.shape[0]})")
        out = np.empty(rows.size, self.dtype)
        scratch = np.empty(BLOCK, self.dtype)
        _take(format_index(self._format), self._payload, self.shape[0], rows, out, scratch)
        return out[:, None]

    def decode(self, weight: float = 1.0, out: np.ndarray | None = None) -> np.ndarray:
        """Return `weight` times the update, in the array `out` or in a new one."""
        out = np.empty(self.shape, self.dtype) if out is None else out
        self._accumulate(out, weight, is_first=True)
        return out

    def add_to(self, total: np.ndarray, weight: float) -> None:
        """Add `weight` times the update to `total`, rounding as NumPy would."""
        self._accumulate(total, weight, is_first=False)

    def _accumulate(self, total: np.ndarray, weight: float, is_first: bool) -> None:
        assert (total.shape, total.dtype, total.flags.carray) == (self.shape, self.dtype, True)
        format = format_index(self._format)
        scale = self.dtype.type(weight)

        def add_range(begin: int, end: int) -> None:
            payload = self._payload[payload_bytes(self._format, begin) :]
            scratch = np.empty(BLOCK, self.dtype)
            _add_blocks(format, payload, scale, is_first, total.reshape(-1)[begin:end], scratch)

        for_ranges(len(total), add_range)


def as_array(gradient: np.ndarray | EncodedUpdate) -> np.ndarray:
    """Return `gradient`, decoded if necessary."""
    return gradient.decode() if isinstance(gradient, EncodedUpdate) else gradient


@inlined
def _decode_block(format, payload, first, out):
    """Write to `out` the block of `payload` that starts with value number `first`."""
    for i in range(out.size):
        out[i] = 0
    add_dequantized(format, payload[block_offset(format, first) :], out)


@noinline
def _add_blocks(format, payload, weight, is_first, total, scratch):
    """Add `weight` times the values of `payload` to `total`, or overwrite it if `is_first`."""
    for first in range(0, total.size, BLOCK):
        sums = total[first : first + BLOCK]
        values = scratch[: sums.size]
        _decode_block(format, payload, first, values)
        if is_first:
            for i in range(sums.size):
                sums[i] = weight * values[i]
        else:
            for i in range(sums.size):
                sums[i] += weight * values[i]


@noinline
def _take(format, payload, dim, rows, out, scratch):
    """Write to `out` the values in `rows` of a `payload` of `dim` values."""
    decoded = -1
    for i in range(rows.size):
        first = rows[i] - rows[i] % BLOCK
        if first != decoded:
            _decode_block(format, payload, first, scratch[: min(BLOCK, dim - first)])
            decoded = first
        out[i] = scratch[rows[i] - first]
