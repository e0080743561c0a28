# mypy: allow-untyped-defs
"""The rules by which `Sync` continues without some of its workers."""

from __future__ import annotations

import numpy as np

from asgrad.kernels import compiled, inlined
from asgrad.methods.base import RULE, MethodInit
from asgrad.methods.batching import add_to_batch
from asgrad.methods.decisions import apply, assign, restart, take_step
from asgrad.methods.worker_table import ASSIGNED, BUSY, NO_JOB, OFFLINE, STATUS, WIDTH

_M, _COUNT = 0, 1  # both states begin with the replies that a step needs, and those so far
# The state of `_present_rule`, as float64, continues with the jobs in flight and the worker table.
_N_BUSY, _TABLE = 2, 3
_NEXT_STEP = ASSIGNED + 1  # a worker's column: the first step that lacks its gradient
# That of `_remaining_rule` continues with two flags per worker: whether it is lost, and offline.
_FLAGS = 2


@inlined
def _assign_idle(s, step, out):
    """Give a job to each present worker that `step` still lacks, and count the jobs in flight."""
    s[_N_BUSY] = 0
    for row in range(_TABLE, s.size, WIDTH):
        is_idle = s[row + STATUS] == NO_JOB and s[row + OFFLINE] == 0
        if is_idle and s[row + _NEXT_STEP] <= step:
            s[row + STATUS] = BUSY
            assign(out, (row - _TABLE) // WIDTH)
        if s[row + STATUS] == BUSY:
            s[_N_BUSY] += 1


@compiled(RULE)
def _present_rule(state, worker, read_step, step, out):
    """Step with the mean once all present workers have replied, and at least m."""
    s = state.view(np.float64)
    if worker >= 0:
        apply(out, 1.0)
        row = _TABLE + WIDTH * worker
        s[row + STATUS] = NO_JOB
        s[row + _NEXT_STEP] = step + 1
        s[_COUNT] += 1
        s[_N_BUSY] -= 1
        if s[_N_BUSY] > 0:
            return
    _assign_idle(s, step, out)
    if s[_N_BUSY] == 0 and s[_COUNT] >= s[_M]:
        take_step(out)
        s[_COUNT] = 0
        _assign_idle(s, step + 1, out)


def begin_with_present(n_workers: int, min_workers: int) -> MethodInit:
    """Return the initial state of rounds that wait for no offline worker, beyond `min_workers`."""
    s = np.zeros(_TABLE + WIDTH * n_workers)
    s[_M], s[_N_BUSY] = min_workers, n_workers
    s[_TABLE + STATUS :: WIDTH] = BUSY
    return MethodInit(
        s.view(np.int64), np.arange(n_workers), _present_rule, 0, alarms=np.full(1, np.inf),
        keeps_workers=True, averages=True,
    )  # fmt: skip


@compiled(RULE)
def _remaining_rule(state, worker, read_step, step, out):
    """Wait for all workers but the lost ones. The timer declares the offline workers lost."""
    n = (state.size - _FLAGS) // 2
    is_lost, is_offline = state[_FLAGS : _FLAGS + n], state[_FLAGS + n :]
    if worker >= 0 and not add_to_batch(state, _M, _COUNT, out):
        return
    if state[_COUNT] > 0:  # the replies have their weights already, so the missing ones count as 0
        take_step(out)
    state[_M] = state[_COUNT] = 0
    for i in range(n):
        is_lost[i] = is_offline[i] != 0 and (is_lost[i] != 0 or worker < 0)
        if is_lost[i] == 0:
            restart(out, i)
            state[_M] += 1


def begin_with_remaining(n_workers: int) -> MethodInit:
    """Return an initial state that decides as the default `Sync` does, until its timer fires.

    The timer is never set. A training run fires it once no offline worker can return.
    """
    state = np.zeros(_FLAGS + 2 * n_workers, np.int64)
    state[_M] = n_workers
    return MethodInit(
        state, np.arange(n_workers), _remaining_rule, 0, alarms=np.full(1, np.inf),
        keeps_absent=True,
    )  # fmt: skip
