# mypy: allow-untyped-defs
"""Weighted medians of a table's columns, updated in logarithmic time when one row changes.

Each column keeps its rows in two binary heaps. The lower heap has the smallest values, as many as
fit into half of the total weight. The top of the upper heap is then the median. The heaps are
floats, because they are part of an estimator's state; all zeros means that they are empty.
"""

from __future__ import annotations

import math

from asgrad.kernels import inlined, noinline

_LOWER, _UPPER = 0, 1
# A column's record: the size and the weight of each heap, then n slots, then each row's slot. The
# lower heap fills the slots from the front, and the upper heap from the back.
_WEIGHT, _SLOTS = 2, 4


def get_record_size(n_rows: int) -> int:
    """Return the number of values in the record of one column."""
    return _SLOTS + 2 * n_rows


@inlined
def _get_slot(column, side, index):
    """Return the slot of a heap's element `index`. The mapping is its own inverse."""
    return index if side == _LOWER else column.size - 1 - index


@inlined
def _get_row(record, column, side, index):
    return int(record[_SLOTS + _get_slot(column, side, index)])


@inlined
def _set_row(record, column, side, index, row):
    slot = _get_slot(column, side, index)
    record[_SLOTS + slot] = row
    record[_SLOTS + column.size + row] = slot


@inlined
def _precedes(column, side, row, other):
    """Return True if `row` belongs nearer to a heap's top than `other`. NaN sorts last."""
    small = column[other if side == _LOWER else row]
    large = column[row if side == _LOWER else other]
    return not (small >= large or math.isnan(small))


@noinline
def _settle(record, column, side, index, row):
    """Put `row` into a heap whose element `index` is vacant."""
    while index > 0:
        parent = _get_row(record, column, side, (index - 1) // 2)
        if not _precedes(column, side, row, parent):
            break
        _set_row(record, column, side, index, parent)
        index = (index - 1) // 2
    while True:
        best = row
        best_index = index
        for child_index in range(2 * index + 1, min(2 * index + 3, int(record[side]))):
            child = _get_row(record, column, side, child_index)
            if _precedes(column, side, child, best):
                best = child
                best_index = child_index
        _set_row(record, column, side, index, best)
        if best_index == index:
            return
        index = best_index


@inlined
def _insert(record, column, side, row, weight):
    record[side] += 1
    record[_WEIGHT + side] += weight
    _settle(record, column, side, int(record[side]) - 1, row)


@inlined
def _remove(record, column, row, weight):
    slot = int(record[_SLOTS + column.size + row])
    side = _LOWER if slot < record[_LOWER] else _UPPER
    record[side] -= 1
    record[_WEIGHT + side] -= weight
    last = _get_row(record, column, side, int(record[side]))
    if last != row:
        _settle(record, column, side, _get_slot(column, side, slot), last)


@inlined
def _rebalance(record, column, counts, largest_weight):
    """Move rows between the heaps until the upper one's top is the median, and return that row."""
    for _ in range(column.size + 1):  # bounded, because float32 rounds weights above 2²⁴
        room = (record[_WEIGHT + _UPPER] - record[_WEIGHT + _LOWER]) / 2
        side = _LOWER if room < 0 < record[_LOWER] or record[_UPPER] == 0 else _UPPER
        top = _get_row(record, column, side, 0)
        weight = min(counts[top], largest_weight)
        if 0 <= room < weight:
            break
        _remove(record, column, top, weight)
        _insert(record, column, 1 - side, top, weight)
    return top


@noinline
def update_medians(records, table, counts, largest_weight, row, medians):
    """Update the `medians` after `row` of the `table` has changed and its count has grown by 1.

    A row's weight is its count, up to `largest_weight`. There is one of the `records` per column.
    """
    for j in range(medians.size):
        record = records[j]
        column = table[:, j]
        if counts[row] > 1:
            _remove(record, column, row, min(counts[row] - 1, largest_weight))
        top = _get_row(record, column, _LOWER, 0)
        is_low = record[_LOWER] > 0 and _precedes(column, _LOWER, top, row)
        _insert(record, column, _LOWER if is_low else _UPPER, row, min(counts[row], largest_weight))
        medians[j] = column[_rebalance(record, column, counts, largest_weight)]
