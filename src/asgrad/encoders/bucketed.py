"""Encoders that send every number as one of a few levels, and a unit for each bucket of them."""

from __future__ import annotations

import math
from abc import abstractmethod
from typing import ClassVar

import numpy as np

from asgrad.encoders.bit_packing import PACK_SIZE, n_packed, n_words, pack_levels, unpack_levels
from asgrad.encoders.codec import ChunkedEncoder, scatter_lane, gather_lane
from asgrad.encoders.scales import SCALE_SCRATCH, RANGE, bucket_scale
from asgrad.kernels import noinline, inlined
from asgrad.kernels.random import encoder_stream, uniform

_RULE, _BITS, _LEVELS, _TOP, _CENTRE, _ROUNDING, _SHRINKS, _BUCKETS = range(8)
_CODE = PACK_SIZE // 2 + PACK_SIZE + SCALE_SCRATCH  # where it begins in `scratch`, behind working space
RANDOM = -1.0


@inlined
def _n_units(parameters):
    """Return how many numbers stand before the levels: of every bucket its unit, and its least."""
    n_buckets = (parameters.size - _BUCKETS) // 2
    return 2 * n_buckets if parameters[_RULE] == RANGE else n_buckets


@inlined
def _shrunk(unit, size, levels):
    """unit/(1 + ω), ω = min(n/s², √n/s): what is unbiased contracts, and may be fed back."""
    return unit / (1.0 + min(size / levels**2, math.sqrt(size) / levels))


@noinline
def _to_levels(parameters, values, least, unit, noise, levels):
    """⌊(v − least)/unit + r⌋ + ⌈centre⌉ for every number, within the levels that there are."""
    # np.floor leaves floats: of those eight become whole numbers at once.
    top, zero = parameters[_TOP], np.ceil(parameters[_CENTRE])
    for i in range(values.size):
        level = np.floor((np.float64(values[i]) - least) / unit + noise[i]) + zero
        level = level if level > 0.0 else 0.0
        levels[i] = np.int32(level if level < top else top)


@noinline
def _encode(parameters, values, stream, scratch):
    """Write the code of one lane: units, then levels."""
    levels = scratch[: PACK_SIZE // 2].view(np.int32)
    noise = scratch[PACK_SIZE // 2 : _CODE - SCALE_SCRATCH].view(np.float64)
    apart, code = scratch[_CODE - SCALE_SCRATCH : _CODE].view(np.float64), scratch[_CODE:]
    units, n_units = code.view(values.dtype), _n_units(parameters)
    words, bits = code.view(np.int32)[n_units * values.itemsize // 4 :], int(parameters[_BITS])
    word = 0
    noise[:] = parameters[_ROUNDING]
    for k in range((parameters.size - _BUCKETS) // 2):
        first, last = int(parameters[_BUCKETS + 2 * k]), int(parameters[_BUCKETS + 2 * k + 1])
        least, unit = bucket_scale(parameters[_RULE], parameters[_LEVELS], values[first:last], apart)
        if parameters[_RULE] == RANGE:
            units[2 * k], units[2 * k + 1] = unit, least
        elif parameters[_SHRINKS] != 0:
            units[k] = _shrunk(unit, last - first, parameters[_LEVELS])
        else:
            units[k] = unit
        for here in range(first, last, PACK_SIZE):
            some = values[here : min(here + PACK_SIZE, last)]
            if parameters[_ROUNDING] == RANDOM:
                for i in range(some.size):
                    noise[i] = uniform(stream, here + i)
            if unit > 0.0:
                _to_levels(parameters, some, least, unit, noise, levels)
            else:
                levels[:] = 0
            pack_levels(levels, some.size, bits, words[word:])
            word += n_words(some.size, bits)


@noinline
def _decode(parameters, scratch, out):
    """least + unit (level − centre) for every number of a code; what is in no bucket stays."""
    levels, code = scratch[: PACK_SIZE // 2].view(np.int32), scratch[_CODE:]
    units, n_units = code.view(out.dtype), _n_units(parameters)
    words, bits = code.view(np.int32)[n_units * out.itemsize // 4 :], int(parameters[_BITS])
    word, centre = 0, out.dtype.type(parameters[_CENTRE])
    for k in range((parameters.size - _BUCKETS) // 2):
        first, last = int(parameters[_BUCKETS + 2 * k]), int(parameters[_BUCKETS + 2 * k + 1])
        unit, least = units[k], out.dtype.type(0)
        if parameters[_RULE] == RANGE:
            unit, least = units[2 * k], units[2 * k + 1]
        for here in range(first, last, PACK_SIZE):
            some = out[here : min(here + PACK_SIZE, last)]
            unpack_levels(words[word:], some.size, bits, levels)
            word += n_words(some.size, bits)
            for i in range(some.size):
                some[i] = least + unit * (out.dtype.type(levels[i]) - centre)


@inlined
def _send(parameters, g, worker, draw, key, memory, scratch):
    """Lane by lane: g becomes what the server makes of its code, which stays in `scratch`."""
    (dim, lanes), stream = g.shape, encoder_stream(key, worker, draw)
    alone = scratch[scratch.size - dim :].view(g.dtype)[:dim]
    values = g.reshape(dim) if lanes == 1 else alone
    for lane in range(lanes):
        gather_lane(g, lane, values)
        _encode(parameters, values, stream, scratch)
        _decode(parameters, scratch, values)
        scatter_lane(g, lane, values)


class Bucketed(ChunkedEncoder):
    """Buckets of numbers, each sent as a unit, and of every number the level, in a few bits.

    A bucket lies within one tensor, where a gradient is made of several, as a PyTorch module's is.
    """

    bucket: int | None = None
    kernel: ClassVar = _send
    decode: ClassVar = _decode
    payload_offset: ClassVar[int] = _CODE
    rule: ClassVar[int]

    @property
    @abstractmethod
    def n_levels(self) -> int:
        """What the rule divides by."""

    @property
    def top(self) -> int:
        """The highest level; the lowest is 0."""
        return self.n_levels

    @property
    def center(self) -> float:
        """The level that would stand for what the others are counted from."""
        return 0.0

    @property
    def offset(self) -> float:
        """What is added before a level is rounded down; `RANDOM`: a random number."""
        return 0.0

    @property
    def shrinks(self) -> bool:
        """Whether what is unbiased is sent smaller, so that it contracts."""
        return False

    def chunks(self, first: int, size: int, shape: tuple[int, ...]) -> list[tuple[int, ...]]:
        """Return the buckets of a tensor."""
        step, end = self.bucket or size, first + size
        return [(start, min(start + step, end)) for start in range(first, end, step)]

    def max_bucket_size(self, dim: int) -> int:
        """Return how many numbers the longest bucket has."""
        return int(np.diff(self.get_chunks(dim)).max(initial=0))

    def parameters(self) -> np.ndarray:
        """Return the rule's numbers, then the buckets."""
        bits = int(self.top).bit_length()
        rule = [self.rule, bits, self.n_levels, self.top, self.center, self.offset, self.shrinks]
        return np.append(rule, self._chunks)

    def n_coded(self, dim: int, itemsize: int) -> int:
        """Return the bytes of units and levels."""
        sizes, bits = np.diff(self.get_chunks(dim)).ravel(), int(self.top).bit_length()
        words = sum(n_packed(size, bits) for size in sizes)
        return (1 + (self.rule == RANGE)) * len(sizes) * itemsize + 4 * int(words)
