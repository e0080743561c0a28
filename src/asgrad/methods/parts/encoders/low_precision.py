# mypy: allow-untyped-defs
"""The encoders that send one of the formats of `wire_formats`."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from asgrad.errors import check_flag
from asgrad.kernels import inlined
from asgrad.kernels.vectors import flattened
from asgrad.methods.parts.encoders.base import Encoder
from asgrad.methods.parts.encoders.wire_formats import (
    BLOCK,
    INT8_LEVELS,
    add_decoded,
    add_dequantized,
    block_offset,
    format_index,
    payload_bytes,
    quantize,
)


@inlined
def _round(format, values, payload):
    """Round `values` in place to the precision of `format`, and write their bytes to `payload`."""
    quantize(format, values, payload)
    for i in range(values.size):
        values[i] = -0.0  # adding to −0 keeps every bit, including the sign of a zero
    add_dequantized(format, payload, values)


@inlined
def _encode(parameters, g, worker, draw, key, memory, scratch):
    """Round each gradient (column) of `g` to a wire format; `scratch` gets the last's bytes."""
    format = int(parameters[0])
    for first in range(0, g.shape[0], BLOCK):
        block, payload = g[first : first + BLOCK], scratch.view(np.uint8)
        if g.shape[1] == 1:  # contiguous, so it is vectorized
            _round(format, flattened(block), payload[block_offset(format, first) :])
            continue
        for lane in range(g.shape[1]):
            _round(format, block[:, lane], payload[block_offset(format, first) :])


@dataclass(frozen=True)
class _WireEncoder(Encoder):
    """Base class of the encoders that send gradients in one of the wire formats."""

    feedback: bool = True

    wire_format: ClassVar[str]
    sends_codes: ClassVar[bool] = True
    kernel: ClassVar = _encode

    def __post_init__(self) -> None:
        check_flag(type(self).__name__, "feedback", self.feedback)

    def parameters(self) -> np.ndarray:
        """Return the kernel's parameter array, which selects the wire format."""
        return np.array([float(format_index(self.wire_format))])

    def n_scratch(self, dim: int) -> int:
        """Return the int64 length of the scratch buffer, which receives the payload."""
        return -(-payload_bytes(self.wire_format, dim) // 8)

    def n_bytes(self, dim: int, itemsize: int) -> int:
        """Return the size of the payload in bytes, which does not depend on `itemsize`."""
        return payload_bytes(self.wire_format, dim)

    @property
    def is_deterministic(self) -> bool:
        """True, because rounding uses no randomness."""
        return True

    def pack(self, g: np.ndarray, scratch: np.ndarray) -> bytes:
        """Return the payload that the kernel left in `scratch`."""
        return scratch.view(np.uint8)[: self.n_bytes(len(g), g.itemsize)].tobytes()

    def unpack(self, code: bytes, dim: int, dtype: str) -> np.ndarray:
        """Decode the bytes that a worker sent into a gradient of shape (dim, 1)."""
        g = np.full(dim, -0.0, dtype)
        add_decoded(self.wire_format, np.frombuffer(code, np.uint8), g)
        return g.reshape(dim, 1)


@dataclass(frozen=True)
class Int2(_WireEncoder):
    """Int2 quantization sends two bits per value, and two levels per block of 1024 values.

    The magnitudes of a block are split at their root mean square into a low and a high group. C(g)
    has the sign of g and the mean magnitude of its group. Blocks ignore tensor boundaries. For
    normally distributed values, ‖C(g) − g‖² is about 0.12 ‖g‖². Zeros do not stay zero, so new
    runs of `serve` and `launch` use `Int2Z` instead.

    Examples
    --------
    The low magnitudes, 1 and 3, become 2. The high ones, 7 and 9, become 8.

    >>> import numpy as np
    >>> import asgrad as ag
    >>> encoder = ag.encoders.Int2()  # or "int2"
    >>> g = np.array([1.0, 3.0, -7.0, 9.0])
    >>> problem = ag.Problem(gradient=lambda x: g, loss=g.dot, dim=4, n_workers=1)
    >>> trace = ag.simulate(("sync", encoder), "fixed", n_workers=1, steps=1)
    >>> ag.replay(trace, problem, 1.0).models[:, 0].tolist()  # x = −C(g)
    [-2.0, -2.0, 8.0, -8.0]

    Parameters
    ----------
    feedback : bool
        Use error feedback. Stores one model-sized residual per worker.
    """

    name: ClassVar[str] = "int2"
    reference: ClassVar[str] = "signs and two mean magnitudes in blocks"
    wire_format: ClassVar[str] = "int2"

    def contraction(self, dim: int) -> float:
        """Return the bound 1 − 1/n on the relative squared error, for blocks of n values.

        Two mean magnitudes fit a block at least as well as one, which has this bound.
        """
        return 1 - 1 / min(dim, BLOCK) + 2.0**-44  # the levels are float32


@dataclass(frozen=True)
class Int2Z(_WireEncoder):
    """Int2z quantization sends two bits per value, and keeps zeros exact.

    C(g) rounds each value to the nearest of four levels, which are fitted to its block of 1024
    values. If the block contains a zero, one of its levels is zero. Blocks ignore tensor
    boundaries. For normally distributed values, ‖C(g) − g‖² is about 0.12 ‖g‖², or 0.13 ‖g‖² in
    blocks with zeros.

    Examples
    --------
    Eight different values are reduced to four levels, and the zero stays exact.

    >>> import numpy as np
    >>> import asgrad as ag
    >>> encoder = ag.encoders.Int2Z()  # or "int2z"
    >>> g = np.array([0.0, -5.0, -4.0, 3.0, 4.0, 7.0, 8.0, 9.0])
    >>> problem = ag.Problem(gradient=lambda x: g, loss=g.dot, dim=8, n_workers=1)
    >>> trace = ag.simulate(("sync", encoder), "fixed", n_workers=1, steps=1)
    >>> x = ag.replay(trace, problem, 1.0).models[:, 0].tolist()  # x = −C(g)
    >>> len(set(x)), x[0]
    (4, 0.0)

    Parameters
    ----------
    feedback : bool
        Use error feedback. Stores one model-sized residual per worker.
    """

    name: ClassVar[str] = "int2z"
    reference: ClassVar[str] = "four fitted levels in blocks, with exact zeros"
    wire_format: ClassVar[str] = "int2z"

    def contraction(self, dim: int) -> float:
        """Return the bound 1 − 1/(2n) on the relative squared error, for blocks of n values.

        The values in the part whose level is zero have less than half of the sum of squares. The
        mean of at most n other values of one sign removes at least 1/n of theirs.
        """
        return 1 - 1 / (2 * min(dim, BLOCK))


@dataclass(frozen=True)
class Int8(_WireEncoder):
    """Int8 quantization sends one byte per value, and one scale per block of 1024 values.

    C(g) = s round(g/s), with s = max |g|/127 in each block. Blocks ignore tensor boundaries. For
    blocks of n values, ‖C(g) − g‖² <= (n − 1)/254² ‖g‖², which is below 0.016 ‖g‖².

    Examples
    --------
    The largest magnitude is 127, so the scale is 1 and the values are rounded to integers.

    >>> import numpy as np
    >>> import asgrad as ag
    >>> encoder = ag.encoders.Int8()  # or "int8"
    >>> g = np.array([127.0, 1.2, -3.7])
    >>> problem = ag.Problem(gradient=lambda x: g, loss=g.dot, dim=3, n_workers=1)
    >>> trace = ag.simulate(("sync", encoder), "fixed", n_workers=1, steps=1)
    >>> ag.replay(trace, problem, 1.0).models[:, 0].tolist()  # x = −C(g)
    [-127.0, -1.0, 4.0]

    Parameters
    ----------
    feedback : bool
        Use error feedback. Stores one model-sized residual per worker.
    """

    name: ClassVar[str] = "int8"
    reference: ClassVar[str] = "absolute-maximum quantization in blocks"
    wire_format: ClassVar[str] = "int8"

    def contraction(self, dim: int) -> float:
        """Return the bound (n − 1)/254² on the relative squared error, for blocks of n values.

        A block's largest value is exact, and the others err by at most half its scale s.
        """
        return (min(dim, BLOCK) - 1) / (2 * INT8_LEVELS) ** 2 + 2.0**-44  # s is a float32


@dataclass(frozen=True)
class BFloat16(_WireEncoder):
    """Rounding to bfloat16 sends two bytes per value.

    Each value keeps the exponent of a float32 and 8 significant bits, so ‖C(g) − g‖² <= 2⁻¹⁶ ‖g‖².

    Examples
    --------
    Between 512 and 1024, eight significant bits can represent only multiples of 4.

    >>> import numpy as np
    >>> import asgrad as ag
    >>> encoder = ag.encoders.BFloat16()  # or "bf16"
    >>> g = np.array([1.5, 1001.0, 1003.0])
    >>> problem = ag.Problem(gradient=lambda x: g, loss=g.dot, dim=3, n_workers=1)
    >>> trace = ag.simulate(("sync", encoder), "fixed", n_workers=1, steps=1)
    >>> ag.replay(trace, problem, 1.0).models[:, 0].tolist()  # x = −C(g)
    [-1.5, -1000.0, -1004.0]

    Parameters
    ----------
    feedback : bool
        Use error feedback. Stores one model-sized residual per worker.
    """

    name: ClassVar[str] = "bf16"
    reference: ClassVar[str] = "the bfloat16 number format"
    wire_format: ClassVar[str] = "bf16"

    def contraction(self, dim: int) -> float:
        """Return 2⁻¹⁶, the square of bfloat16's largest relative rounding error."""
        return 2.0**-16
