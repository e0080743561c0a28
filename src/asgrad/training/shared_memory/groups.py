# mypy: allow-untyped-defs
"""Thread groups for LAP-SGD and its variants: shard rotation and non-blocking model averaging.

`SharedBuffers.models` holds the groups' model copies, then the copies that the threads read, then
scratch vectors for averaging.
"""

from __future__ import annotations

import numpy as np

from asgrad.kernels import inlined, jitable, noinline
from asgrad.kernels.atomics import (
    add_atomic,
    compare_and_swap,
    load_atomic,
    lock,
    store_atomic,
    unlock,
)
from asgrad.kernels.random import uniform
from asgrad.kernels.vectors import copy_columns, flattened, set_zero
from asgrad.methods.memory.constants import BLOCKING, GROUPS, LOCAL_FROM, OLDEST, PERIOD, SAMPLED
from asgrad.training.shared_memory.buffers import (
    AVERAGING,
    DRAW,
    GROUP_READ_STEP,
    GROUP_SIZE,
    GROUP_START,
    LINE,
    LOCK,
    MODEL_SLOT,
    STEP,
    WORKER,
)

_LAST = LINE // 2  # offset in `counts` of a group's step count at its last averaging
# Offsets in the first group's counts: the global step at which the last averaging began, and the
# largest number of steps from the start of one averaging to the end of the next.
_BEGAN, _MAX_GAP = _LAST + 2, _LAST + 3


@jitable
def select_shard(cursor):
    """Return the data shard of the thread's current job, which rotates every second job.

    Rotating weights all shards of a thread group equally, whatever the threads' speeds, and uses
    each minibatch of a shard once. Full and partial gradients alternate, so a shard must supply one
    of each. Rotating at every job would tie each coordinate block to half of the shards in a group
    of even size.
    """
    if cursor[GROUP_SIZE] == 1:
        return cursor[WORKER]
    rank = cursor[WORKER] - cursor[GROUP_START]
    return cursor[GROUP_START] + (rank + cursor[DRAW] // 2) % cursor[GROUP_SIZE]


@inlined
def begin_group_job(shared, cursor):
    """Record the thread group's step count at the start of a job, after any blocking averaging."""
    if shared.settings[BLOCKING]:
        lock(shared.cells, LOCK)
        unlock(shared.cells, LOCK)
    cursor[GROUP_READ_STEP] = load_atomic(shared.counts, cursor[MODEL_SLOT] * LINE)


@inlined
def count_step(shared, cursor):
    """Count a step of the thread's group, and return the gradient's delay within that group."""
    return add_atomic(shared.counts, cursor[MODEL_SLOT] * LINE, 1) - cursor[GROUP_READ_STEP]


@noinline
def set_mean(shared, x):
    """Set `x` to the mean of the thread groups' model copies."""
    n_groups = shared.settings[GROUPS]
    set_zero(x)
    for group in range(n_groups):
        for i in range(x.shape[0]):
            x[i, 0] += shared.models[group, i, 0]
    for i in range(x.shape[0]):
        x[i, 0] /= n_groups


@inlined
def average_if_due(shared, private, step, key):
    """Average the thread groups' models if this group's period is over, unless another does."""
    offset, settings = private.cursor[MODEL_SLOT] * LINE, shared.settings
    period = settings[PERIOD] if step >= settings[LOCAL_FROM] else 1
    count = load_atomic(shared.counts, offset)
    last = load_atomic(shared.counts, offset + _LAST)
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
    """Average the models x_i of all or some thread groups, while their threads keep updating them.

    With s_i a copy of x_i and a the mean of the s_i, the update is x_i += a − s_i.
    """
    began = load_atomic(shared.cells, STEP)
    n_groups, n_sampled = shared.settings[GROUPS], shared.settings[SAMPLED]
    mean = shared.models[shared.models.shape[0] - 1][: shared.dim]
    first = shared.models.shape[0] - 1 - n_groups
    set_zero(mean)
    n_chosen = 0
    for group in range(n_groups):
        offset = group * LINE
        store_atomic(shared.counts, offset + _LAST, load_atomic(shared.counts, offset))
        # Selection sampling: every subset of `wanted` groups is equally likely.
        draw = uniform(key, -8 - step * n_groups - group)
        if draw * (n_groups - group) < n_sampled - n_chosen:
            copy = shared.models[first + n_chosen][: shared.dim]
            copy_columns(copy, 0, shared.models[group][: shared.dim])
            for i in range(mean.shape[0]):
                mean[i, 0] += copy[i, 0]
            shared.counts[offset + _LAST + 1] = first + n_chosen
            n_chosen += 1
        else:
            shared.counts[offset + _LAST + 1] = 0
    for i in range(mean.shape[0]):
        mean[i, 0] /= n_sampled
    for group in range(n_groups):
        slot = shared.counts[group * LINE + _LAST + 1]
        if slot > 0:
            x = flattened(shared.models[group][: shared.dim])
            copy = shared.models[slot][: shared.dim]
            for i in range(x.size):
                add_atomic(x, i, mean[i, 0] - copy[i, 0])
    ended, counts = load_atomic(shared.cells, STEP), shared.counts
    counts[_MAX_GAP] = max(counts[_MAX_GAP], ended - counts[_BEGAN])
    counts[_BEGAN] = began


def max_averaging_gap(counts: np.ndarray, n_steps: int) -> int:
    """Return the most steps from the start of one model averaging to the end of the next."""
    return int(max(counts[_MAX_GAP], n_steps - counts[_BEGAN]))
