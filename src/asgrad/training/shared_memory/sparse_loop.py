"""The loop of a thread whose gradients are sparse: it reads and writes only what they touch.

As Hogwild! was meant: nothing is copied. A job costs what its rows hold, whatever the model's size.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache

import numba
import numpy as np
from numba import types

from asgrad.encoders.base import encoder_type
from asgrad.kernels import KernelPointerType, compiled, entry_point, inlined
from asgrad.kernels.atomics import add_atomic, load_atomic, lock, unlock
from asgrad.kernels.vectors import copy_columns, flattened
from asgrad.memory.constants import ATOMIC, DOWNPOUR, GROUPS, HALF_LOCKED, KIND, LOCKED
from asgrad.problems.base import N_TOLD, sparse_type
from asgrad.stepsizes.base import FACTOR
from asgrad.training.shared_memory.buffers import (
    DRAW,
    MODEL_SLOT,
    LOCK,
    LOGGED,
    MEASURED,
    GROUP_SIZE,
    VIEW_SLOT,
    READ_STEP,
    STEP,
)
from asgrad.training.shared_memory.groups import average_if_due, begin_group_job, select_shard
from asgrad.training.shared_memory.loop import (
    record_arrival,
    begin_job,
    claim_step,
    end_job,
    is_usable,
    numba_types,
    measure_view,
    write_range,
)

_LOOKS_EVERY = 8
"""Jobs after which a thread looks at the clock, which takes a twentieth of the time of one."""


@inlined
def _descend(x, columns, n_outputs, g, shared, own):
    """x −= γ (factor · g) where g stands and the scheme writes, as a server's step has it."""
    stepsize, scale = shared.stepsize[0], own.scale[0]  # x might be where they stand, for LLVM
    is_atomic, (first, end) = shared.settings[KIND] == ATOMIC, write_range(shared, own)
    if n_outputs == 1 and end - first == x.size and not is_atomic:
        for i in range(columns.size):
            x[columns[i]] -= stepsize * (scale * g[i])
        return
    for i in range(columns.size):
        for k in range(n_outputs):
            at, change = columns[i] * n_outputs + k, scale * g[i * n_outputs + k]
            if at < first or at >= end:
                continue
            if is_atomic:
                add_atomic(x, at, -(stepsize * change))
            else:
                x[at] -= stepsize * change


def _take_part(gradient, encode, factor, data, key, shared, own):
    """Do job after job until the run has ended or the log is full; nothing is encoded."""
    cursor, cells, kind = own.cursor, shared.cells, shared.settings[KIND]
    model, touched = shared.models[cursor[MODEL_SLOT]][: shared.dim], own.touched
    x, g = flattened(model), flattened(own.gradient)
    while begin_job(shared, own):
        if kind == LOCKED:
            lock(cells, LOCK)
        if kind != DOWNPOUR:
            cursor[READ_STEP] = load_atomic(cells, STEP)
        if shared.settings[GROUPS] > 1:
            begin_group_job(shared, cursor)
        if cursor[GROUP_SIZE] > 1:
            touched[:N_TOLD] = 0  # what the kernel remembers is of another's rows
        if cursor[MEASURED] and cursor[VIEW_SLOT] != cursor[MODEL_SLOT]:
            copy_columns(shared.models[cursor[VIEW_SLOT]][: shared.dim], 0, model)
        gradient(
            data.values, data.indices, data.layout, model, select_shard(cursor), cursor[DRAW], key,
            touched, g, own.scratch,
        )  # fmt: skip
        if kind == LOCKED:
            unlock(cells, LOCK)
        n_numbers = touched[1] * touched[2]
        if record_arrival(shared, own, is_usable(g[:n_numbers], own.sums)):
            if kind in (LOCKED, HALF_LOCKED):
                lock(cells, LOCK)
            measure_view(shared, own, model)
            step = claim_step(factor, shared, own)
            if step >= 0 and touched[0] >= 0:
                _descend(x, data.indices[touched[0] :][: touched[1]], touched[2], g, shared, own)
            elif step >= 0:
                _descend(x, touched[-touched[0] :][: touched[1]], touched[2], g, shared, own)
            if kind in (LOCKED, HALF_LOCKED):
                unlock(cells, LOCK)
            if shared.settings[GROUPS] > 1 and step >= 0:
                average_if_due(shared, own, step, key)
            own.log[cursor[LOGGED], 1] = step
        end_job(own, n_numbers, cursor[LOGGED] % _LOOKS_EVERY == 0)


@cache
def compiled_loop(dtype: str) -> Callable[..., None]:
    """Return the loop, whose first argument is the kernel of the sparse gradient."""
    data, shared, own = numba_types(dtype)
    f = numba.from_dtype(np.dtype(dtype))
    calls = (KernelPointerType(kind) for kind in (sparse_type(f), encoder_type(f), FACTOR))
    signature = types.void(*calls, data, types.int64, shared, own)
    return entry_point(compiled(signature)(_take_part), signature)
