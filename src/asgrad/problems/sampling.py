"""The rows of a linear model's data: where they stand in its arrays, and which a gradient takes."""

from __future__ import annotations

import numpy as np

from asgrad.kernels import inlined
from asgrad.kernels.random import job_stream, mix
from asgrad.kernels.vectors import prefetch, prefetch_once
from asgrad.problems.base import WHOLE

# layout: sizes and offsets, then bounds of the shards' rows and of the test rows, which come last,
# then row pointers. A worker has the shard of its number, or all share the only one.
# TOGETHER is how many neighbouring rows follow one another where a worker goes through all its rows
# before one comes again, and 0 where every batch is drawn anew.
N_SHARDS, N_FEATURES, N_OUTPUTS, BATCH, LOSS, REGULARIZER, N_STORED, TOGETHER, HEAD = range(9)
# values: the regulariser's strength, the stored features, the targets
STRENGTH, FEATURES = 0, 1
_AHEAD = 2  # draws between asking for a row and using it
_KNOWN = 8  # draws whose rows are remembered: 2 · _AHEAD and four more
_TURNS = 6


@inlined
def _pick(stream, i, size):
    """Return a number in [i, size) that follows from the stream and i."""
    span = np.uint64(size - i)
    return i + np.int64(((mix(stream, i) >> np.uint64(32)) * span) >> np.uint64(32))


@inlined
def _swap_in(stream, picks, size, count):
    """Bring `count` of the first `size` picks to the front: a uniform draw without replacement."""
    for i in range(count):
        j = _pick(stream, i, size)
        picks[i], picks[j] = picks[j], picks[i]


@inlined
def _swap_back(stream, picks, size, count):
    """Undo `_swap_in`."""
    for i in range(count - 1, -1, -1):
        j = _pick(stream, i, size)
        picks[i], picks[j] = picks[j], picks[i]


@inlined
def _in_turn(key, worker, size, place, together):
    """Return the row at a place in the order in which a worker goes through its rows.

    All its rows come before one comes again, in an order of their own each time: blocks of so many
    neighbours, and last the rows that fill no block. The order of the blocks is a Feistel network
    of six rounds on pairs of numbers below the root of their number, rounded up, so that any place
    can be had without the others; what falls beyond goes through it again. Of a handful of rows
    some orders are likelier than others, but no row is at any place.
    """
    epoch = place // size
    place -= epoch * size
    n_blocks, found, inside = size, place, 0
    if together > 1:
        n_blocks, found = size // together, place // together
        inside = place - found * together
        if found == n_blocks:
            return place
    side = np.int64(np.ceil(np.sqrt(n_blocks)))
    stream = job_stream(key, worker, -2 - epoch)  # no job has such a draw
    while True:
        pair = _pair(found, side)
        for turn in range(_TURNS):
            pair = _turned(pair, turn, side, stream)
        found = pair[0] * side + pair[1]
        if found < n_blocks:
            return found * together + inside


@inlined
def _pair(found, side):
    """Return the two numbers below `side` that make a place."""
    left = np.int64(found / side)  # exact below 2^52, and faster than among integers
    return left, found - left * side


@inlined
def _turned(pair, turn, side, stream):
    """Return the pair after another round of the network."""
    left, right = pair
    bits = mix(stream, _TURNS * right + turn) >> np.uint64(32)
    left += np.int64((bits * np.uint64(side)) >> np.uint64(32))
    return right, left - side * (left >= side)


@inlined
def _four_in_turn(key, worker, size, place):
    """Return what `_in_turn` does of four places with nobody together; -1 where it takes longer.

    Each round waits for the one before: of four at a time none takes longer than alone.
    """
    epoch = place // size
    side = np.int64(np.ceil(np.sqrt(size)))
    stream, place = job_stream(key, worker, -2 - epoch), place - epoch * size
    a, b, c, d = (
        _pair(place, side), _pair(place + 1, side), _pair(place + 2, side), _pair(place + 3, side)
    )  # fmt: skip
    for turn in range(_TURNS):
        a, b = _turned(a, turn, side, stream), _turned(b, turn, side, stream)
        c, d = _turned(c, turn, side, stream), _turned(d, turn, side, stream)
    return (
        _inside(a, side, size, place), _inside(b, side, size, place + 1),
        _inside(c, side, size, place + 2), _inside(d, side, size, place + 3),
    )  # fmt: skip


@inlined
def _inside(pair, side, size, place):
    """Return the row that a pair makes, or -1 if that or the place is beyond the last."""
    found = pair[0] * side + pair[1]
    return found if found < size and place < size else -1


@inlined
def take_rows(layout, worker, draw, key, picks):
    """Bring the rows of a gradient to the front of the picks; return their shard and their number.

    They are a batch, drawn without replacement or the next in turn, or all that the worker has.
    """
    shard = min(worker, layout[N_SHARDS] - 1)
    size = layout[HEAD + shard + 1] - layout[HEAD + shard]
    count = size if layout[BATCH] == 0 or draw == WHOLE else min(size, layout[BATCH])
    if count < size and layout[TOGETHER] > 0:
        for i in range(count):
            picks[i] = _in_turn(key, worker, size, draw * count + i, layout[TOGETHER])
    elif count < size:
        _swap_in(job_stream(key, worker, draw), picks, size, count)
    return shard, count


@inlined
def put_back(layout, worker, draw, key, picks, shard, count):
    """Undo `take_rows`: the picks are 0, 1, ... again."""
    size = layout[HEAD + shard + 1] - layout[HEAD + shard]
    if count < size and layout[TOGETHER] > 0:
        for i in range(count):
            picks[i] = i
    elif count < size:
        _swap_back(job_stream(key, worker, draw), picks, size, count)


@inlined
def _only_row(layout, worker, draw, key):
    """Return the row of which `gradient` makes a batch of one."""
    shard = min(worker, layout[N_SHARDS] - 1)
    first, size = layout[HEAD + shard], layout[HEAD + shard + 1] - layout[HEAD + shard]
    if size == 1:
        return first
    if layout[TOGETHER] > 0:
        return first + _in_turn(key, worker, size, draw, layout[TOGETHER])
    return first + _pick(job_stream(key, worker, draw), 0, size)


@inlined
def _is_inside(layout, worker, draw, together):
    """Say whether the row of a draw is the neighbour of the one before, in the same block."""
    shard = min(worker, layout[N_SHARDS] - 1)
    size = layout[HEAD + shard + 1] - layout[HEAD + shard]
    return (draw - draw // size * size) % together > 0


@inlined
def _know_four(layout, worker, draw, key, known):
    """Remember the rows of four draws, of which the first may be left out; return that."""
    shard = min(worker, layout[N_SHARDS] - 1)
    first, size = layout[HEAD + shard], layout[HEAD + shard + 1] - layout[HEAD + shard]
    rows = _four_in_turn(key, worker, size, draw)
    for i in range(1, 4):
        if rows[i] >= 0:
            place = 2 * ((draw + i) % _KNOWN)
            known[place], known[place + 1] = draw + i + 1, first + rows[i]
    return first + rows[0] if rows[0] >= 0 else _only_row(layout, worker, draw, key)


@inlined
def row_of(layout, worker, draw, key, known):
    """Return what `_only_row` does; it is worked out once, `known` holds those of some draws."""
    place, before, together = 2 * (draw % _KNOWN), 2 * ((draw - 1) % _KNOWN), layout[TOGETHER]
    if known[place] != draw + 1:
        if together > 1 and known[before] == draw and _is_inside(layout, worker, draw, together):
            row = known[before + 1] + 1
        elif together == 1:
            row = _know_four(layout, worker, draw, key, known)
        else:
            row = _only_row(layout, worker, draw, key)
        known[place], known[place + 1] = draw + 1, row
    return known[place + 1]


@inlined
def fetch_ahead(values, indices, layout, starts, worker, draw, key, known):
    """Ask for the rows of the next draws, which lie anywhere: a row takes less time than one such
    line of memory."""
    prefetch(starts, row_of(layout, worker, draw + 2 * _AHEAD, key, known))
    row = row_of(layout, worker, draw + _AHEAD, key, known)
    begin, end = starts[row], starts[row + 1]
    if end > begin:
        prefetch_once(values, FEATURES + begin, FEATURES + end)
        prefetch_once(indices, begin, end)
    prefetch(values, FEATURES + layout[N_STORED] + row)
