# mypy: allow-untyped-defs
"""Bucketed quantization: one scale per bucket and a few bits per value."""

from __future__ import annotations

import math
from abc import abstractmethod
from typing import ClassVar

import numpy as np

from asgrad.kernels import inlined, noinline
from asgrad.kernels.random import encoder_stream, uniform
from asgrad.methods.parts.encoders.bit_packing import (
    PACK_SIZE,
    n_packed,
    n_words,
    pack_levels,
    unpack_levels,
)
from asgrad.methods.parts.encoders.bucket_scales import RANGE, SCALE_SCRATCH, bucket_scale
from asgrad.methods.parts.encoders.chunked import ChunkedEncoder, gather_lane, scatter_lane

_RULE, _BITS, _LEVELS, _TOP, _CENTER, _ROUNDING, _SHRINKS, _BUCKETS = range(8)
_PAYLOAD = PACK_SIZE // 2 + PACK_SIZE + SCALE_SCRATCH  # offset of the payload in `scratch`
RANDOM = -1.0
"""The rounding offset that selects stochastic rounding."""


@inlined
def _n_scales(parameters):
    """Return how many floats start a payload: one scale per bucket, plus its minimum if used."""
    n_buckets = (parameters.size - _BUCKETS) // 2
    return 2 * n_buckets if parameters[_RULE] == RANGE else n_buckets


@inlined
def _contractive_scale(unit, size, levels):
    """Return unit/(1 + ω), ω = min(n/s², √n/s), which makes an unbiased quantizer contractive."""
    return unit / (1.0 + min(size / levels**2, math.sqrt(size) / levels))


@noinline
def _to_levels(parameters, values, minimum, unit, noise, levels):
    """Quantize one bucket: levels = ⌊(values − minimum)/unit + noise⌋ + ⌈center⌉, clamped."""
    # np.floor returns floats, whose conversion to integers vectorizes.
    top, zero = parameters[_TOP], np.ceil(parameters[_CENTER])
    for i in range(values.size):
        level = np.floor((np.float64(values[i]) - minimum) / unit + noise[i]) + zero
        level = level if level > 0.0 else 0.0
        levels[i] = np.int32(level if level < top else top)


@noinline
def _encode(parameters, values, stream, scratch):
    """Quantize one gradient into `scratch`: the bucket scales, then the bit-packed levels."""
    levels = scratch[: PACK_SIZE // 2].view(np.int32)
    noise = scratch[PACK_SIZE // 2 : _PAYLOAD - SCALE_SCRATCH].view(np.float64)
    partials, payload = (
        scratch[_PAYLOAD - SCALE_SCRATCH : _PAYLOAD].view(np.float64),
        scratch[_PAYLOAD:],
    )
    units, n_units = payload.view(values.dtype), _n_scales(parameters)
    words, bits = payload.view(np.int32)[n_units * values.itemsize // 4 :], int(parameters[_BITS])
    word = 0
    noise[:] = parameters[_ROUNDING]
    for k in range((parameters.size - _BUCKETS) // 2):
        first, last = int(parameters[_BUCKETS + 2 * k]), int(parameters[_BUCKETS + 2 * k + 1])
        minimum, unit = bucket_scale(
            parameters[_RULE], parameters[_LEVELS], values[first:last], partials
        )
        if parameters[_RULE] == RANGE:
            units[2 * k], units[2 * k + 1] = unit, minimum
        elif parameters[_SHRINKS] != 0:
            units[k] = _contractive_scale(unit, last - first, parameters[_LEVELS])
        else:
            units[k] = unit
        for start in range(first, last, PACK_SIZE):
            chunk = values[start : min(start + PACK_SIZE, last)]
            if parameters[_ROUNDING] == RANDOM:
                for i in range(chunk.size):
                    noise[i] = uniform(stream, start + i)
            if unit > 0.0:
                _to_levels(parameters, chunk, minimum, unit, noise, levels)
            else:
                levels[:] = 0
            pack_levels(levels, chunk.size, bits, words[word:])
            word += n_words(chunk.size, bits)


@noinline
def _decode(parameters, scratch, out):
    """Dequantize the payload in `scratch` into `out`; values outside buckets are left unchanged.

    Each value becomes minimum + unit (level − center).
    """
    levels, payload = scratch[: PACK_SIZE // 2].view(np.int32), scratch[_PAYLOAD:]
    units, n_units = payload.view(out.dtype), _n_scales(parameters)
    words, bits = payload.view(np.int32)[n_units * out.itemsize // 4 :], int(parameters[_BITS])
    word, center = 0, out.dtype.type(parameters[_CENTER])
    for k in range((parameters.size - _BUCKETS) // 2):
        first, last = int(parameters[_BUCKETS + 2 * k]), int(parameters[_BUCKETS + 2 * k + 1])
        unit, minimum = units[k], out.dtype.type(0)
        if parameters[_RULE] == RANGE:
            unit, minimum = units[2 * k], units[2 * k + 1]
        for start in range(first, last, PACK_SIZE):
            chunk = out[start : min(start + PACK_SIZE, last)]
            unpack_levels(words[word:], chunk.size, bits, levels)
            word += n_words(chunk.size, bits)
            for i in range(chunk.size):
                chunk[i] = minimum + unit * (out.dtype.type(levels[i]) - center)


@inlined
def _round_trip(parameters, g, worker, draw, key, memory, scratch):
    """Quantize and dequantize each gradient (column) of `g` in place.

    The compressed payload of the last column stays in `scratch`.
    """
    (dim, lanes), stream = g.shape, encoder_stream(key, worker, draw)
    lane_buffer = scratch[scratch.size - dim :].view(g.dtype)[:dim]
    values = g.reshape(dim) if lanes == 1 else lane_buffer
    for lane in range(lanes):
        gather_lane(g, lane, values)
        _encode(parameters, values, stream, scratch)
        _decode(parameters, scratch, values)
        scatter_lane(g, lane, values)


class Bucketed(ChunkedEncoder):
    """Base class of quantizers that send a scale per bucket and an integer level per value.

    If the gradient consists of several tensors, as for a PyTorch module, no bucket spans two.
    """

    bucket: int | None = None
    kernel: ClassVar = _round_trip
    decode: ClassVar = _decode
    payload_offset: ClassVar[int] = _PAYLOAD
    rule: ClassVar[int]

    @property
    @abstractmethod
    def n_levels(self) -> int:
        """The number of quantization steps into which a bucket's norm or range is divided."""

    @property
    def top(self) -> int:
        """The highest integer level that a value can be quantized to; the lowest is 0."""
        return self.n_levels

    @property
    def center(self) -> float:
        """The quantization level that represents 0, or the bucket's minimum if that is sent."""
        return 0.0

    @property
    def offset(self) -> float:
        """The offset added to a scaled value before rounding it down; `RANDOM` is stochastic."""
        return 0.0

    @property
    def shrinks(self) -> bool:
        """Whether the unbiased result is scaled down to make the quantizer contractive."""
        return False

    def chunks(self, first: int, size: int, shape: tuple[int, ...]) -> list[tuple[int, ...]]:
        """Return the (start, stop) of each bucket of the tensor that starts at index `first`."""
        step, end = self.bucket or size, first + size
        return [(start, min(start + step, end)) for start in range(first, end, step)]

    def max_bucket_size(self, dim: int) -> int:
        """Return the number of values in the largest bucket of a gradient with `dim` values."""
        return int(np.diff(self.get_chunks(dim)).max(initial=0))

    def parameters(self) -> np.ndarray:
        """Return the quantization settings, followed by the bucket boundaries."""
        bits = int(self.top).bit_length()
        rule = [self.rule, bits, self.n_levels, self.top, self.center, self.offset, self.shrinks]
        return np.append(rule, self._chunks)

    def n_coded(self, dim: int, itemsize: int) -> int:
        """Return the size in bytes of the bucket scales and quantized levels of `dim` values."""
        sizes, bits = np.diff(self.get_chunks(dim)).ravel(), int(self.top).bit_length()
        words = sum(n_packed(size, bits) for size in sizes)
        return (1 + (self.rule == RANGE)) * len(sizes) * itemsize + 4 * int(words)
