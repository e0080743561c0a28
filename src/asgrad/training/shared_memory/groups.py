"""Groups of threads, each on its own copy of the model, which are averaged while the threads go on.

Copies stand in the first places, what the threads have read behind them, then what averaging needs.
"""

from __future__ import annotations

import numpy as np

from asgrad.kernels import noinline, inlined, jitable
from asgrad.kernels.atomics import (
    add_atomic,
    load_atomic,
    lock,
    compare_and_swap,
    store_atomic,
    unlock,
)
from asgrad.kernels.random import uniform
from asgrad.kernels.vectors import copy_columns, flattened, set_zero
from asgrad.memory.constants import GROUPS, LOCAL_FROM, OLDEST, PERIOD, SAMPLED, BLOCKING
from asgrad.training.shared_memory.buffers import (
    AVERAGING,
    DRAW,
    MODEL_SLOT,
    LINE,
    LOCK,
    GROUP_START,
    GROUP_SIZE,
    GROUP_READ_STEP,
    STEP,
    WORKER,
)

_LAST = LINE // 2  # behind a group's count: the count when its copy was last averaged
# Behind those of the first group: the run's step when the last average began, and the most steps
# that there were from the beginning of one to the end of the next.
_BEGAN, _APART = _LAST + 2, _LAST + 3


@jitable
def select_shard(cursor):
    """Return the data shard of the thread's current job, which rotates every second draw."""
    if cursor[GROUP_SIZE] == 1:
        return cursor[WORKER]
    rank = cursor[WORKER] - cursor[GROUP_START]
    return cursor[GROUP_START] + (rank + cursor[DRAW] // 2) % cursor[GROUP_SIZE]


@inlined
def begin_group_job(shared, cursor):
    """Begin a job in the thread's group; wait while copies are averaged, if that is asked for."""
    if shared.settings[BLOCKING]:
        lock(shared.cells, LOCK)
        unlock(shared.cells, LOCK)
    cursor[GROUP_READ_STEP] = load_atomic(shared.counts, cursor[MODEL_SLOT] * LINE)


@inlined
def count_step(shared, cursor):
    """Count a step of the thread's group; return how many the group has made since it read."""
    return add_atomic(shared.counts, cursor[MODEL_SLOT] * LINE, 1) - cursor[GROUP_READ_STEP]


@noinline
def set_mean(shared, x):
    """x = mean of the groups' copies."""
    n_groups = shared.settings[GROUPS]
    set_zero(x)
    for group in range(n_groups):
        for i in range(x.shape[0]):
            x[i, 0] += shared.models[group, i, 0]
    for i in range(x.shape[0]):
        x[i, 0] /= n_groups


@inlined
def average_if_due(shared, own, step, key):
    """Average the copies if the thread's group has made K steps since the last time, and nobody is
    at it."""
    at, settings = own.cursor[MODEL_SLOT] * LINE, shared.settings
    period = settings[PERIOD] if step >= settings[LOCAL_FROM] else 1
    count = load_atomic(shared.counts, at)
    last = load_atomic(shared.counts, at + _LAST)
    for group in range(settings[GROUPS] if settings[OLDEST] else 0):
        last = min(last, load_atomic(shared.counts, group * LINE + _LAST))
    if count - last < period:
        return
    if compare_and_swap(shared.cells, AVERAGING, 0, 1):
        if settings[BLOCKING]:
            lock(shared.cells, LOCK)
        average(shared, step, key)
        if settings[BLOCKING]:
            unlock(shared.cells, LOCK)
        store_atomic(shared.cells, AVERAGING, 0)


@noinline
def average(shared, step, key):
    """s_i = copy of x_i, a = mean of the s_i, x_i += a − s_i, over some groups or all."""
    began = load_atomic(shared.cells, STEP)
    n_groups, wanted = shared.settings[GROUPS], shared.settings[SAMPLED]
    mean = shared.models[shared.models.shape[0] - 1][: shared.dim]
    first = shared.models.shape[0] - 1 - n_groups
    set_zero(mean)
    n_chosen = 0
    for group in range(n_groups):
        at = group * LINE
        store_atomic(shared.counts, at + _LAST, load_atomic(shared.counts, at))
        # Each set of so many groups is as likely as the others.
        draw = uniform(key, -8 - step * n_groups - group)
        if draw * (n_groups - group) < wanted - n_chosen:
            copy = shared.models[first + n_chosen][: shared.dim]
            copy_columns(copy, 0, shared.models[group][: shared.dim])
            for i in range(mean.shape[0]):
                mean[i, 0] += copy[i, 0]
            shared.counts[at + _LAST + 1] = first + n_chosen
            n_chosen += 1
        else:
            shared.counts[at + _LAST + 1] = 0
    for i in range(mean.shape[0]):
        mean[i, 0] /= wanted
    for group in range(n_groups):
        place = shared.counts[group * LINE + _LAST + 1]
        if place > 0:
            x, copy = (
                flattened(shared.models[group][: shared.dim]),
                shared.models[place][: shared.dim],
            )
            for i in range(x.size):
                add_atomic(x, i, mean[i, 0] - copy[i, 0])
    ended, counts = load_atomic(shared.cells, STEP), shared.counts
    counts[_APART] = max(counts[_APART], ended - counts[_BEGAN])
    counts[_BEGAN] = began


def max_averaging_gap(counts: np.ndarray, n_steps: int) -> int:
    """Return the most steps of a run from the beginning of one average to the end of the next."""
    return int(max(counts[_APART], n_steps - counts[_BEGAN]))
