# mypy: allow-untyped-defs
"""Natural compression: stochastic rounding to powers of two."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from asgrad.errors import check_flag
from asgrad.kernels import inlined
from asgrad.kernels.random import encoder_stream, mix
from asgrad.kernels.vectors import flattened
from asgrad.methods.parts.encoders.base import Encoder
from asgrad.methods.parts.encoders.bit_packing import PACK_SIZE, n_packed, pack_all, unpack_all

_BITS = {8: (52, np.uint64), 4: (23, np.uint32)}
"""Maps a float's size in bytes to its mantissa bits and the unsigned type of that size."""


@inlined
def _round_mantissas(bits, lanes, n_bits, exponent_mask, stream):
    """Round stochastically by adding random bits to each mantissa and then clearing it.

    The probability of a carry into the exponent is proportional to the mantissa. Infinity and NaN,
    whose exponent bits are all set, must not carry.
    """
    mantissa, exponent_mask = np.uint64((1 << n_bits) - 1), np.uint64(exponent_mask)
    for i in range(bits.size // lanes):
        noise = mix(stream, i) >> np.uint64(64 - n_bits)
        for at in range(i * lanes, (i + 1) * lanes):
            value = np.uint64(bits[at])
            carried = noise if value & exponent_mask != exponent_mask else np.uint64(0)
            bits[at] = (value + carried) & ~mantissa


@inlined
def _round_to_powers_of_two(parameters, g, worker, draw, key, memory, scratch):
    """Round each value to one of its two neighboring powers of two."""
    flat, lanes, stream = flattened(g), g.shape[1], encoder_stream(key, worker, draw)
    if g.itemsize == 8:
        _round_mantissas(flat.view(np.uint64), lanes, 52, 0x7FF << 52, stream)
    else:
        _round_mantissas(flat.view(np.uint32), lanes, 23, 0xFF << 23, stream)


@dataclass(frozen=True)
class Natural(Encoder):
    """Natural compression rounds each value stochastically to a neighboring power of two.

    A magnitude in [2^a, 2^(a+1)) becomes 2^(a+1) with probability |g|/2^a − 1, and 2^a otherwise.
    The result is unbiased, with E‖C(g) − g‖² <= ‖g‖²/8. Only the sign and the exponent are sent: 9
    bits per value in single precision and 12 in double precision.

    Examples
    --------
    The value 3 becomes 2 or 4, and 100 becomes 64 or 128. A power of two is unchanged.

    >>> import numpy as np
    >>> import asgrad as ag
    >>> encoder = ag.encoders.Natural()  # or "natural"
    >>> g = np.array([3.0, 100.0, 8.0])
    >>> problem = ag.Problem(gradient=lambda x: g, loss=g.dot, dim=3, n_workers=1)
    >>> trace = ag.simulate(("sync", encoder), "fixed", n_workers=1, steps=1)
    >>> ag.replay(trace, problem, 1.0).models[:, 0].tolist()  # x = −C(g)
    [-4.0, -128.0, -8.0]

    Parameters
    ----------
    feedback : bool
        Use error feedback. Stores one model-sized residual per worker.

    References
    ----------
    Horváth et al., arXiv 1905.10988, Definition 1 and Theorem 1. Deviations: none, except that
    subnormal values are rounded to 0 or to the smallest normal value.
    """

    feedback: bool = False

    name: ClassVar[str] = "natural"
    reference: ClassVar[str] = "arXiv 1905.10988"
    sends_codes: ClassVar[bool] = True
    kernel: ClassVar = _round_to_powers_of_two

    def __post_init__(self) -> None:
        check_flag("Natural", "feedback", self.feedback)

    def parameters(self) -> np.ndarray:
        """Return an empty array; the kernel has no parameters."""
        return np.zeros(0)

    def contraction(self, dim: int) -> float:
        """Return 1/8, the bound on the expected relative squared error of the rounding."""
        return 1 / 8

    def variance(self, dim: int) -> float:
        """Return 1/8, the bound on the variance of the rounding relative to ‖g‖²."""
        return 1 / 8

    def n_bytes(self, dim: int, itemsize: int) -> int:
        """Return the size in bytes of the packed signs and exponents of `dim` values."""
        bits = 8 * itemsize - _BITS[itemsize][0]
        return 4 * n_packed(dim, bits)

    def pack(self, g: np.ndarray, scratch: np.ndarray) -> bytes:
        """Return the bit-packed signs and exponents of `g`."""
        mantissa, uint = _BITS[g.itemsize]
        words = np.zeros(self.n_bytes(len(g), g.itemsize) // 4, np.int32)
        fields = (g[:, 0].view(uint) >> uint(mantissa)).astype(np.int32)
        pack_all(fields, 8 * g.itemsize - mantissa, np.zeros(PACK_SIZE, np.int32), words)
        return words.tobytes()

    def unpack(self, code: bytes, dim: int, dtype: str) -> np.ndarray:
        """Decode the bytes that a worker sent into a gradient of shape (dim, 1)."""
        itemsize, fields = np.dtype(dtype).itemsize, np.empty(dim, np.int32)
        mantissa, uint = _BITS[itemsize]
        words = np.frombuffer(bytearray(code), np.int32)
        unpack_all(words, 8 * itemsize - mantissa, np.zeros(PACK_SIZE, np.int32), fields)
        return (fields.astype(uint) << uint(mantissa)).view(dtype).reshape(dim, 1)
