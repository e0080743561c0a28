# mypy: allow-untyped-defs
"""A worker's upload and download in a wire format, each in one pass over memory.

The worker's model y is a list of flat arrays, such as views of its tensors. Their concatenation
corresponds to the flat arrays `x`, the server's model, and `sent`, the y of the last upload. All
are contiguous, writable and of one dtype. `sent` may be empty, and is then not used.

Each block of the format is finished while it is in the cache, and threads take ranges of blocks.
The results do not depend on the number of threads.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Sequence
from itertools import accumulate

import numpy as np

from asgrad._base.parallel import for_ranges
from asgrad.kernels import noinline
from asgrad.kernels.checksum import combine_sums, sum_words
from asgrad.methods.parts.encoders.four_levels import add_scaled_int2z
from asgrad.methods.parts.encoders.wire_formats import (
    BLOCK,
    INT2Z,
    add_dequantized,
    block_offset,
    check_payload,
    format_index,
    payload_bytes,
    quantize_block,
)


def encode_change(
    format: str,
    y: Sequence[np.ndarray],
    x: np.ndarray,
    sent: np.ndarray,
    residual: np.ndarray,
    factor: float,
    max_threads: int = 0,
) -> tuple[np.ndarray, int]:
    """Add `factor` times x − y to `residual`, and quantize that with error feedback.

    y is copied to `sent`. Returns the payload and the checksum of `x`.
    """
    _check_arrays(y, x, sent, residual)
    index = format_index(format)
    scale = x.dtype.type(factor)
    payload = np.empty(payload_bytes(format, x.size), np.uint8)
    sums = []

    def encode_span(first: int, values: np.ndarray) -> None:
        sums.append(_encode_span(index, first, values, x, sent, residual, scale, payload))

    _for_spans(y, encode_span, max_threads)
    return payload, combine_sums(sums)


def load_difference(
    format: str,
    payload: np.ndarray,
    y: Sequence[np.ndarray],
    x: np.ndarray,
    sent: np.ndarray,
    max_threads: int = 0,
    momentum: float = 0.0,
) -> None:
    """Add the model difference in `payload` to `x`, and set y to x + (y − sent), or else to x.

    `momentum` times the difference is first subtracted from `sent`, as by `add_scaled`.
    """
    _check_arrays(y, x, sent)
    index = format_index(format)
    payload = check_payload("join", format, payload, x.size)

    def load_span(first: int, values: np.ndarray) -> None:
        scratch = np.empty(BLOCK, x.dtype)
        _load_span(index, first, values, x, sent, payload, x.dtype.type(-momentum), scratch)

    _for_spans(y, load_span, max_threads)


def add_difference(format: str, payload: np.ndarray, x: np.ndarray, max_threads: int = 0) -> None:
    """Add the model difference in `payload` to `x`."""
    index = format_index(format)
    payload = check_payload("join", format, payload, x.size)

    def add_range(begin: int, end: int) -> None:
        add_dequantized(index, payload[payload_bytes(format, begin) :], x[begin:end])

    for_ranges(x.size, add_range, max_threads)


def add_scaled(
    format: str, payload: np.ndarray, scale: float, out: np.ndarray, max_threads: int = 0
) -> None:
    """Add `scale` times the values in `payload` to `out`."""
    index = format_index(format)
    payload = check_payload("join", format, payload, out.size)

    def add_range(begin: int, end: int) -> None:
        message = payload[payload_bytes(format, begin) :]
        scratch = np.empty(BLOCK, out.dtype)
        _add_scaled(index, message, out.dtype.type(scale), out[begin:end], scratch)

    for_ranges(out.size, add_range, max_threads)


def load_exchange_kernels(dtype: str) -> None:
    """Load the kernels of this module, so that a run's first exchange need not."""
    x = np.zeros(1, dtype)
    payload, _ = encode_change("int8", [x], x, x, x, 1.0)
    load_difference("int8", payload, [x], x, x)
    add_difference("int8", payload, x)
    add_scaled("int8", payload, 1.0, x)


def _check_arrays(
    y: Sequence[np.ndarray], x: np.ndarray, sent: np.ndarray, *more: np.ndarray
) -> None:
    """Assert that the arrays match, because the kernels do not check bounds."""
    assert sum(part.size for part in y) == x.size
    assert sent.size in (0, x.size)
    assert all(array.size == x.size for array in more)
    for array in (*y, x, sent, *more):
        assert (array.ndim, array.dtype, array.flags.carray) == (1, x.dtype, True)


def _for_spans(
    parts: Sequence[np.ndarray], function: Callable[[int, np.ndarray], None], max_threads: int
) -> None:
    """Call function(first, values) for slices of `parts`, with their index in the concatenation.

    Slices that share a block are passed on one thread, and in order.
    """
    starts = [0, *accumulate(part.size for part in parts)]

    def visit_range(begin: int, end: int) -> None:
        while begin < end:
            index = bisect_right(starts, begin) - 1
            values = parts[index][begin - starts[index] : end - starts[index]]
            function(begin, values)
            begin += values.size

    for_ranges(starts[-1], visit_range, max_threads)


@noinline
def _encode_span(format, first, y, x, sent, residual, factor, payload):
    """Encode the values `y` from index `first` on, and return their part of the checksum of `x`.

    A block is quantized by the call that has its last value.
    """
    checksum = np.uint64(0)
    for block in range(first - first % BLOCK, first + y.size, BLOCK):
        block_end = min(block + BLOCK, x.size)
        begin = max(block, first)
        end = min(block_end, first + y.size)
        new = y[begin - first : end - first]
        old = x[begin:end]
        error = residual[begin:end]
        if sent.size:
            copy = sent[begin:end]
            for i in range(new.size):
                copy[i] = new[i]
                error[i] += factor * (old[i] - new[i])
        else:
            for i in range(new.size):
                error[i] += factor * (old[i] - new[i])
        checksum += sum_words(old, begin)
        if end == block_end:
            ahead = y[end - first :], x[end:], residual[end:], sent[end:]
            message = payload[block_offset(format, block) :]
            quantize_block(format, residual[block:end], message, ahead)
    return checksum


@noinline
def _add_scaled(format, payload, scale, out, values):
    for first in range(0, out.size, BLOCK):
        target = out[first : first + BLOCK]
        message = payload[block_offset(format, first) :]
        if format == INT2Z:
            add_scaled_int2z(message, scale, target, values)
            continue
        for i in range(target.size):
            values[i] = 0
        add_dequantized(format, message, values[: target.size])
        for i in range(target.size):
            target[i] += scale * values[i]


@noinline
def _load_span(format, first, y, x, sent, payload, sent_scale, scratch):
    """Load the values `y` from index `first` on.

    A block is decoded by the call that has its first value.
    """
    for block in range(first - first % BLOCK, first + y.size, BLOCK):
        if block >= first:
            message = payload[block_offset(format, block) :]
            add_dequantized(format, message, x[block : block + BLOCK])
            if sent_scale != 0:
                _add_scaled(format, message, sent_scale, sent[block : block + BLOCK], scratch)
        begin = max(block, first)
        end = min(block + BLOCK, first + y.size)
        own = y[begin - first : end - first]
        new = x[begin:end]
        if sent.size:
            old = sent[begin:end]
            for i in range(own.size):
                own[i] -= old[i] - new[i]  # adding 0 would change −0.0
        else:
            for i in range(own.size):
                own[i] = new[i]
