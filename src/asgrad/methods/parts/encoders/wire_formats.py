# mypy: allow-untyped-defs
"""The wire formats, in which updates and model differences are sent.

A payload is a sequence of independent blocks of 1024 values; the last block may be shorter.

- bf16: two bytes per value, the upper half of its float32, rounded to the nearest even.
- int8: the float32 scale s = max |v| / 127, then one signed byte round(v / s) per value.
- int2: two float32 levels, then a sign bit and a high/low bit per value; see `two_bits`.
- int2z: four float32 levels, then two bits per value; zeros stay zero. See `four_levels`.

A vector may therefore be split at any multiple of `BLOCK`, for example among threads: the values
from index i on start at byte ``payload_bytes(format, i)``. The byte order is the machine's.

A NaN or infinite value decodes to a non-finite value, and except in bf16 so does the rest of its
block. All formats have the range of float32: much larger values become non-finite, and much smaller
ones decode to 0 and stay in the residual. In int2z, the sum of a block must be in that range too.
"""

from __future__ import annotations

import numpy as np

from asgrad.errors import AsgradError, check_choice
from asgrad.kernels import inlined, noinline
from asgrad.methods.parts.encoders.four_levels import HEADER_BYTES, add_int2z, quantize_int2z
from asgrad.methods.parts.encoders.two_bits import GROUP, LEVEL_BYTES, add_int2, quantize_int2

FORMATS = ("bf16", "int8", "int2", "int2z")
BF16, INT8, INT2, INT2Z = range(4)
"""The formats in compiled code, as indices into `FORMATS`."""
BLOCK = 1024
INT8_LEVELS = 127
_SCALE_BYTES = 4
_SCALES_PER_BLOCK = {"bf16": 0, "int8": 1, "int2": 2, "int2z": 4}
_MIN_SCALE = float(np.finfo(np.float32).tiny)  # the inverse of a smaller scale could overflow
_MAGNITUDE, _INFINITY, _BF16_NAN = 0x7FFFFFFF, 0x7F800000, 0x7FC0  # bit patterns


def payload_bytes(format: str, dim: int) -> int:
    """Return the size of a payload in bytes.

    Parameters
    ----------
    format : "bf16", "int8", "int2" or "int2z"
        The wire format.
    dim : int
        Number of values.
    """
    index, n_blocks = format_index(format), -(-dim // BLOCK)
    if index in (INT2, INT2Z):
        return 2 * -(-dim // GROUP) + _SCALE_BYTES * _SCALES_PER_BLOCK[format] * n_blocks
    return 2 * dim if index == BF16 else dim + _SCALE_BYTES * n_blocks


def encode_with_feedback(format: str, residual: np.ndarray, payload: np.ndarray) -> None:
    """Quantize `residual` into `payload`, and subtract the decoded values from it in place.

    Parameters
    ----------
    format : "bf16", "int8", "int2" or "int2z"
        The wire format.
    residual : ndarray of float32 or float64, shape (dim,)
        The contiguous values to send. It is left with their quantization error, which is
        non-finite wherever the decoded values are; reset it before using it again in that case.
    payload : ndarray of uint8, shape (payload_bytes(format, dim),)
        Receives the payload.
    """
    _check_values("encode_with_feedback", residual)
    _check_size("encode_with_feedback", format, payload, residual.size)
    if not payload.flags.writeable:
        raise AsgradError(
            "encode_with_feedback: the payload must be writable, got a read-only one."
        )
    quantize(format_index(format), residual, payload)


def add_decoded(format: str, payload: np.ndarray, out: np.ndarray) -> None:
    """Add the decoded values of `payload` to `out` in place.

    Parameters
    ----------
    format : "bf16", "int8", "int2" or "int2z"
        The wire format.
    payload : ndarray of uint8, shape (payload_bytes(format, dim),)
        The payload, which may be read-only.
    out : ndarray of float32 or float64, shape (dim,)
        A contiguous array. It is unchanged if the payload has a wrong size or a negative scale,
        which raises an error.
    """
    _check_values("add_decoded", out)
    read_only = check_payload("add_decoded", format, payload, out.size)
    add_dequantized(format_index(format), read_only, out)


def check_payload(caller: str, format: str, payload: np.ndarray, dim: int) -> np.ndarray:
    """Return a read-only view of a received `payload` of `dim` values; raise if it is corrupt."""
    _check_size(caller, format, payload, dim)
    if format != "int2z" and ((scales := _get_scales(format, payload)) < 0).any():
        raise AsgradError(
            f"{caller}: the scales of an {format} payload must be >= 0, got "
            f"{np.nanmin(scales):g}; the payload is corrupt."
        )
    read_only = payload.view()
    read_only.flags.writeable = False  # a writable array would need a second kernel
    return read_only


def is_finite_payload(format: str, payload: np.ndarray) -> bool:
    """Return True if a `payload` that `encode_with_feedback` wrote decodes to finite values.

    Except in bf16, only the scales of the blocks are read.
    """
    if format == "bf16":
        # Magnitudes are ordered like their bits, with NaN last. The first maximum is that of the
        # positive values, and the second that of the negative ones, if there are any.
        positive, negative = (payload.view(kind).max(initial=0) for kind in (np.int16, np.uint16))
        return bool(positive < _INFINITY >> 16 and negative < 0x8000 | _INFINITY >> 16)
    return bool(np.isfinite(_get_scales(format, payload)).all())


def _get_scales(format: str, payload: np.ndarray) -> np.ndarray:
    """Return a view of the float32 scales or levels in a payload, with one row per block."""
    stride, n_scales = payload_bytes(format, BLOCK), _SCALES_PER_BLOCK[format]
    shape = -(-payload.size // stride), n_scales
    return np.ndarray(shape, np.float32, payload.data, strides=(stride, _SCALE_BYTES))


def format_index(format: str) -> int:
    """Convert the name of a format to the integer that compiled code uses for it."""
    return FORMATS.index(check_choice("wire format", format, FORMATS))


def _check_values(caller: str, values: np.ndarray) -> None:
    """Raise unless the kernels can write to `values`."""
    if values.ndim != 1 or values.dtype not in (np.float32, np.float64) or not values.flags.carray:
        raise AsgradError(
            f"{caller}: the values must be a writable, contiguous 1-D array of float32 or float64, "
            f"got {values.dtype} of shape {values.shape}."
        )


def _check_size(caller: str, format: str, payload: np.ndarray, dim: int) -> None:
    """Raise unless `payload` holds `dim` values, because the kernels do not check bounds."""
    size = payload_bytes(format, dim)
    if payload.shape != (size,) or payload.dtype != np.uint8 or not payload.flags.c_contiguous:
        raise AsgradError(
            f"{caller}: the {format} payload of {dim} values must be a contiguous array of "
            f"{size} uint8, got {payload.dtype} of shape {payload.shape}."
        )


@inlined
def block_offset(format, first):
    """Return the byte offset in a payload of the block that starts with value number `first`."""
    if format == INT2:
        return 2 * (first // GROUP) + LEVEL_BYTES * (first // BLOCK)
    if format == INT2Z:
        return 2 * (first // GROUP) + HEADER_BYTES * (first // BLOCK)
    return 2 * first if format == BF16 else first + _SCALE_BYTES * (first // BLOCK)


@noinline
def quantize(format, residual, payload):
    """Quantize `residual` into `payload`, leaving the quantization error in `residual`.

    This is `encode_with_feedback` without checks: `residual` may be strided and `payload` longer.
    """
    if format == BF16:
        _quantize_bf16(residual, payload[: 2 * residual.size].view(np.uint16))
        return
    for first in range(0, residual.size, BLOCK):
        values, block = residual[first : first + BLOCK], payload[block_offset(format, first) :]
        if format == INT2Z:
            quantize_int2z(values, block, (residual[first + BLOCK :],))
        elif format == INT2:
            quantize_int2(values, block)
        else:
            _quantize_int8(values, block)


@inlined
def quantize_block(format, residual, payload, ahead):
    """Apply `quantize` to one block, and prefetch the first block of each array in `ahead`.

    int2z computes for about as long as memory takes to deliver a block, so the two should overlap.
    """
    if format == INT2Z:
        quantize_int2z(residual, payload, ahead)
    else:
        quantize(format, residual, payload)


@noinline
def add_dequantized(format, payload, out):
    """Decode `payload` and add its values to `out`.

    This is `add_decoded` without checks: `out` may be strided and `payload` longer.
    """
    if format == BF16:
        halves = payload[: 2 * out.size].view(np.uint16)
        for i in range(out.size):
            out[i] += _from_bf16(halves[i])
        return
    for first in range(0, out.size, BLOCK):
        values, block = out[first : first + BLOCK], payload[block_offset(format, first) :]
        if format == INT2Z:
            add_int2z(block, values)
        elif format == INT2:
            add_int2(block, values)
        else:
            _add_int8(block, values)


@inlined
def _add_int8(block, values):
    """Decode one int8 `block` and add it to `values`."""
    scale, levels = block[:_SCALE_BYTES].view(np.float32)[0], block[_SCALE_BYTES:]
    for i in range(values.size):
        values[i] += values.dtype.type(np.int8(levels[i])) * scale


@inlined
def _from_bf16(half):
    """Return the float32 whose upper 16 bits are `half`."""
    return np.uint32(half << 16).view(np.float32)


@inlined
def _quantize_bf16(values, halves):
    """Round `values` to bf16 in `halves`, and leave the rounding errors in `values`."""
    for i in range(values.size):
        bits = np.float32(values[i]).view(np.int32)
        rounded = np.uint16((bits + 0x7FFF + ((bits >> 16) & 1)) >> 16)
        # Rounding could carry a NaN over into zero.
        half = np.uint16(_BF16_NAN) if bits & _MAGNITUDE > _INFINITY else rounded
        halves[i] = half
        values[i] -= _from_bf16(half)


@inlined
def _quantize_int8(values, block):
    """Quantize `values` into one int8 `block`, and leave the quantization errors in `values`."""
    # Magnitudes are ordered like their bits, with NaN last. Unlike a maximum of floats, a maximum
    # of integers is vectorized without fast-math.
    largest = np.int32(0)
    for i in range(values.size):
        largest = max(largest, np.int32(np.float32(values[i]).view(np.int32) & _MAGNITUDE))
    scale = np.int32(largest).view(np.float32) / np.float32(INT8_LEVELS)
    scale = np.float32(0) if scale < _MIN_SCALE else scale
    block[:_SCALE_BYTES].view(np.float32)[0] = scale
    levels, float_type = block[_SCALE_BYTES:], values.dtype.type
    if not 0 < scale < np.inf:  # decodes to 0 · scale, which is 0 or NaN
        for i in range(values.size):
            levels[i] = 0
            values[i] -= float_type(0) * scale
        return
    inverse = float_type(1) / scale
    for i in range(values.size):
        level = np.int8(np.rint(values[i] * inverse))
        levels[i] = level
        values[i] -= float_type(level) * scale
