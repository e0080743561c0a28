# mypy: allow-untyped-defs
"""Minibatch sampling for the compiled problems, and the layout of their packed data.

A draw is the index of a gradient among its worker's gradients, and determines the minibatch.
`picks` is a buffer of sample indices that holds 0, 1, 2, ... between calls. A kernel moves the
indices of its batch to the front with `sample_batch` and must call `restore_picks` before it
returns.
"""

from __future__ import annotations

import numpy as np

from asgrad.kernels import inlined, noinline
from asgrad.kernels.epochs import DROP_LAST, EPOCH_DRAWS
from asgrad.kernels.random import job_stream, mix
from asgrad.kernels.vectors import prefetch, prefetch_once
from asgrad.problems.base import WHOLE

# `layout` holds the header fields below, then the row bounds of the shards and of the test rows
# (which come last), then the CSR row pointers. Worker i uses shard i, or all share a single shard.
# SHUFFLE_BLOCK is the number of adjacent rows that stay together under random reshuffling. It is 0
# if every batch is sampled independently.
N_SHARDS, N_FEATURES, N_OUTPUTS, BATCH, LOSS, REGULARIZER, N_STORED, SHUFFLE_BLOCK, HEAD = range(9)
# `values` holds the regularization strength, then the stored features, then the targets.
# REGULARIZER is its kind, plus 2 (j + 1) if weight j has a center; see `linear.get_center`.
REGULARIZATION, FEATURES = 0, 1
_PREFETCH_DISTANCE = 2  # number of draws between prefetching a row and using it
_CACHE_SIZE = 8  # number of draws whose rows are cached: 2 · _PREFETCH_DISTANCE + 4
_FEISTEL_ROUNDS = 6


@inlined
def _pick(stream, i, size):
    """Return a pseudorandom integer in [i, size), determined by `stream` and `i`."""
    span = np.uint64(size - i)
    return i + np.int64(((mix(stream, i) >> np.uint64(32)) * span) >> np.uint64(32))


@inlined
def _swap_in(stream, picks, size, count):
    """Move `count` of the indices picks[:size] to the front, uniformly without replacement."""
    for i in range(count):
        j = _pick(stream, i, size)
        picks[i], picks[j] = picks[j], picks[i]


@inlined
def _swap_back(stream, picks, size, count):
    """Undo the swaps that `_swap_in` made in the index buffer `picks` with the same arguments."""
    for i in range(count - 1, -1, -1):
        j = _pick(stream, i, size)
        picks[i], picks[j] = picks[j], picks[i]


@inlined
def _reshuffled_row(key, worker, size, position, block_size):
    """Return the row at `position` in a worker's random reshuffling order.

    Each epoch visits every row once, in a new order: first blocks of `block_size` adjacent rows,
    then the rows that do not fill a block. The blocks are permuted by a six-round Feistel network
    on pairs of integers below ⌈√n_blocks⌉, so any position can be computed without the others.
    Results that are out of range pass through the network again (cycle walking). With very few rows
    the permutations are not equally likely, but each row is equally likely at each position.
    """
    epoch = position // size
    position -= epoch * size
    n_blocks, block, offset = size, position, 0
    if block_size > 1:
        n_blocks, block = size // block_size, position // block_size
        offset = position - block * block_size
        if block == n_blocks:
            return position
    side = np.int64(np.ceil(np.sqrt(n_blocks)))
    stream = job_stream(key, worker, -2 - epoch)  # negative, so it collides with no job
    while True:
        pair = _pair(block, side)
        for round_index in range(_FEISTEL_ROUNDS):
            pair = _feistel_round(pair, round_index, side, stream)
        block = pair[0] * side + pair[1]
        if block < n_blocks:
            return block * block_size + offset


@inlined
def _pair(index, side):
    """Split `index` into its two digits in base `side`."""
    left = np.int64(index / side)  # exact below 2^52, and faster than integer division
    return left, index - left * side


@inlined
def _feistel_round(pair, round_index, side, stream):
    """Apply one round of the Feistel network that permutes pairs of integers below `side`."""
    left, right = pair
    bits = mix(stream, _FEISTEL_ROUNDS * right + round_index) >> np.uint64(32)
    left += np.int64((bits * np.uint64(side)) >> np.uint64(32))
    return right, left - side * (left >= side)


@inlined
def _four_reshuffled_rows(key, worker, size, position):
    """Return the rows at four consecutive positions of a worker's random reshuffling order.

    This is `_reshuffled_row` for a block size of 1. An entry is -1 if it needs cycle walking or
    lies in the next epoch. Each round depends on the previous one, so interleaving four positions
    costs no more than computing one.
    """
    epoch = position // size
    side = np.int64(np.ceil(np.sqrt(size)))
    stream, position = job_stream(key, worker, -2 - epoch), position - epoch * size
    a, b, c, d = (
        _pair(position, side), _pair(position + 1, side),
        _pair(position + 2, side), _pair(position + 3, side)
    )  # fmt: skip
    for round_index in range(_FEISTEL_ROUNDS):
        a, b = (
            _feistel_round(a, round_index, side, stream),
            _feistel_round(b, round_index, side, stream),
        )
        c, d = (
            _feistel_round(c, round_index, side, stream),
            _feistel_round(d, round_index, side, stream),
        )
    return (
        _row_if_in_range(a, side, size, position),
        _row_if_in_range(b, side, size, position + 1),
        _row_if_in_range(c, side, size, position + 2),
        _row_if_in_range(d, side, size, position + 3),
    )  # fmt: skip


@inlined
def _row_if_in_range(pair, side, size, position):
    """Return the row whose digits in base `side` are `pair`; -1 if row or position >= size."""
    row = pair[0] * side + pair[1]
    return row if row < size and position < size else -1


@noinline
def sample_epoch_batch(key, worker, size, batch, draw, picks):
    """Write a worker's minibatch `draw` to the front of `picks`, and return its size.

    The batches of an epoch partition the worker's `size` samples, so the last may be smaller.
    A `draw` that includes `DROP_LAST` skips such a batch. `batch` must be at most `size`.
    """
    n_batches = (size + batch - 1) // batch
    if draw >= DROP_LAST:
        draw -= DROP_LAST
        n_batches = size // batch
    epoch = draw // n_batches
    first = (draw - epoch * n_batches) * batch
    count = min(batch, size - first)
    for i in range(count):
        picks[i] = _reshuffled_row(key, worker, size, epoch * size + first + i, 1)
    return count


@inlined
def sample_batch(layout, worker, draw, key, picks):
    """Move a minibatch's sample indices to the front of `picks`; return its shard and its size.

    The batch is sampled without replacement, is the next one in the reshuffling order, or is the
    worker's entire shard.
    """
    shard = min(worker, layout[N_SHARDS] - 1)
    size = layout[HEAD + shard + 1] - layout[HEAD + shard]
    count = size if layout[BATCH] == 0 or draw == WHOLE else min(size, layout[BATCH])
    if count < size and draw >= EPOCH_DRAWS:
        count = sample_epoch_batch(key, worker, size, count, draw - EPOCH_DRAWS, picks)
    elif count < size and layout[SHUFFLE_BLOCK] > 0:
        for i in range(count):
            picks[i] = _reshuffled_row(key, worker, size, draw * count + i, layout[SHUFFLE_BLOCK])
    elif count < size:
        _swap_in(job_stream(key, worker, draw), picks, size, count)
    return shard, count


@inlined
def restore_picks(layout, worker, draw, key, picks, shard, count):
    """Undo `sample_batch`, so that the index buffer `picks` holds 0, 1, 2, ... again."""
    size = layout[HEAD + shard + 1] - layout[HEAD + shard]
    if count < size and (layout[SHUFFLE_BLOCK] > 0 or draw >= EPOCH_DRAWS):
        for i in range(count):
            picks[i] = i
    elif count < size:
        _swap_back(job_stream(key, worker, draw), picks, size, count)


@inlined
def _single_row(layout, worker, draw, key):
    """Return the row that `sample_batch` selects for a batch size of 1."""
    shard = min(worker, layout[N_SHARDS] - 1)
    first, size = layout[HEAD + shard], layout[HEAD + shard + 1] - layout[HEAD + shard]
    if size == 1:
        return first
    if layout[SHUFFLE_BLOCK] > 0:
        return first + _reshuffled_row(key, worker, size, draw, layout[SHUFFLE_BLOCK])
    return first + _pick(job_stream(key, worker, draw), 0, size)


@inlined
def _continues_block(layout, worker, draw, block_size):
    """Return True if gradient `draw` uses the same block of shuffled rows as the one before it."""
    shard = min(worker, layout[N_SHARDS] - 1)
    size = layout[HEAD + shard + 1] - layout[HEAD + shard]
    return (draw - draw // size * size) % block_size > 0


@inlined
def _cache_four_rows(layout, worker, draw, key, cache):
    """Return the data row of a worker's gradient `draw`, and cache up to three following ones."""
    shard = min(worker, layout[N_SHARDS] - 1)
    first, size = layout[HEAD + shard], layout[HEAD + shard + 1] - layout[HEAD + shard]
    rows = _four_reshuffled_rows(key, worker, size, draw)
    for i in range(1, 4):
        if rows[i] >= 0:
            slot = 2 * ((draw + i) % _CACHE_SIZE)
            cache[slot], cache[slot + 1] = draw + i + 1, first + rows[i]
    return first + rows[0] if rows[0] >= 0 else _single_row(layout, worker, draw, key)


@inlined
def cached_row(layout, worker, draw, key, cache):
    """Return the row of a one-sample batch, memoized in `cache` as pairs (draw + 1, row)."""
    slot, previous = 2 * (draw % _CACHE_SIZE), 2 * ((draw - 1) % _CACHE_SIZE)
    block_size = layout[SHUFFLE_BLOCK]
    if cache[slot] != draw + 1:
        if (
            block_size > 1
            and cache[previous] == draw
            and _continues_block(layout, worker, draw, block_size)
        ):
            row = cache[previous + 1] + 1
        elif block_size == 1:
            row = _cache_four_rows(layout, worker, draw, key, cache)
        else:
            row = _single_row(layout, worker, draw, key)
        cache[slot], cache[slot + 1] = draw + 1, row
    return cache[slot + 1]


@inlined
def prefetch_rows(values, indices, layout, starts, worker, draw, key, cache):
    """Prefetch the samples of a worker's next gradients: a cache miss costs more than a sample."""
    prefetch(starts, cached_row(layout, worker, draw + 2 * _PREFETCH_DISTANCE, key, cache))
    row = cached_row(layout, worker, draw + _PREFETCH_DISTANCE, key, cache)
    begin, end = starts[row], starts[row + 1]
    if end > begin:
        prefetch_once(values, FEATURES + begin, FEATURES + end)
        prefetch_once(indices, begin, end)
    prefetch(values, FEATURES + layout[N_STORED] + row)
