"""Natural compression: every number as a power of two."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from asgrad.encoders.base import Encoder
from asgrad.encoders.bit_packing import PACK_SIZE, n_packed, pack_all, unpack_all
from asgrad.errors import check_flag
from asgrad.kernels import inlined
from asgrad.kernels.random import encoder_stream, mix
from asgrad.kernels.vectors import flattened

_BITS = {8: (52, np.uint64), 4: (23, np.uint32)}
"""Of a number's bytes: the bits of its mantissa, and all of its bits as a whole number."""


@inlined
def _carry(bits, lanes, n_bits, full, stream):
    """Add random bits to every mantissa, and clear it.

    It is carried into the exponent as often as it is large. From a full exponent, of infinity or
    NaN, nothing may be carried.
    """
    mantissa, full = np.uint64((1 << n_bits) - 1), np.uint64(full)
    for i in range(bits.size // lanes):
        noise = mix(stream, i) >> np.uint64(64 - n_bits)
        for at in range(i * lanes, (i + 1) * lanes):
            number = np.uint64(bits[at])
            carried = noise if number & full != full else np.uint64(0)
            bits[at] = (number + carried) & ~mantissa


@inlined
def _to_powers(parameters, g, worker, draw, key, memory, scratch):
    """Every number as one of the two powers of two around it."""
    flat, lanes, stream = flattened(g), g.shape[1], encoder_stream(key, worker, draw)
    if g.itemsize == 8:
        _carry(flat.view(np.uint64), lanes, 52, 0x7FF << 52, stream)
    else:
        _carry(flat.view(np.uint32), lanes, 23, 0xFF << 23, stream)


@dataclass(frozen=True)
class Natural(Encoder):
    """Every number is rounded at random to one of the powers of two around it: E C(g) = g.

    2^a, or 2^(a+1) with probability |g|/2^a − 1, with its sign: E‖C(g) − g‖² <= ‖g‖²/8. Sign and
    exponent are sent, 9 bits of a number in single precision and 12 in double.

    Parameters
    ----------
    feedback : bool
        Error feedback, at the price of a block of the model's size a worker.

    References
    ----------
    Horváth et al., arXiv 1905.10988, Definition 1 and Theorem 1. Deviations: none; what is smaller
    than the least number with a full mantissa is rounded to that or to 0.
    """

    feedback: bool = False

    name: ClassVar[str] = "natural"
    reference: ClassVar[str] = "arXiv 1905.10988"
    sends_codes: ClassVar[bool] = True
    kernel: ClassVar = _to_powers

    def __post_init__(self) -> None:
        check_flag("Natural", "feedback", self.feedback)

    def parameters(self) -> np.ndarray:
        """Return nothing."""
        return np.zeros(0)

    def contraction(self, dim: int) -> float:
        """Return 1/8."""
        return 1 / 8

    def variance(self, dim: int) -> float:
        """Return ω = 1/8."""
        return 1 / 8

    def n_bytes(self, dim: int, itemsize: int) -> int:
        """Return how long the code of a gradient is."""
        bits = 8 * itemsize - _BITS[itemsize][0]
        return 4 * n_packed(dim, bits)

    def pack(self, g: np.ndarray, scratch: np.ndarray) -> bytes:
        """Return signs and exponents."""
        mantissa, whole = _BITS[g.itemsize]
        words = np.zeros(self.n_bytes(len(g), g.itemsize) // 4, np.int32)
        numbers = (g[:, 0].view(whole) >> whole(mantissa)).astype(np.int32)
        pack_all(numbers, 8 * g.itemsize - mantissa, np.zeros(PACK_SIZE, np.int32), words)
        return words.tobytes()

    def unpack(self, code: bytes, dim: int, dtype: str) -> np.ndarray:
        """Return the gradient of a code, of shape (dim, 1)."""
        itemsize, numbers = np.dtype(dtype).itemsize, np.empty(dim, np.int32)
        mantissa, whole = _BITS[itemsize]
        words = np.frombuffer(bytearray(code), np.int32)
        unpack_all(words, 8 * itemsize - mantissa, np.zeros(PACK_SIZE, np.int32), numbers)
        return (numbers.astype(whole) << whole(mantissa)).view(dtype).reshape(dim, 1)
