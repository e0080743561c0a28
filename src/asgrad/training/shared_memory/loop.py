"""What every thread does over and over: read the model, compute a gradient, write.

The schemes differ in how they read and write, and in nothing else.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, partial
from typing import Any

import numba
import numpy as np
from numba import types

from asgrad.encoders.base import encode_job, encoder_type
from asgrad.kernels import KernelPointer, KernelPointerType, noinline, compiled, entry_point, inlined, jitable
from asgrad.kernels.atomics import (
    add_atomic,
    load_atomic,
    lock,
    make_mutex,
    nanoseconds,
    compare_and_swap,
    store_atomic,
    unlock,
)
from asgrad.kernels.random import mix
from asgrad.kernels.struct_ref import struct_ref_type
from asgrad.kernels.vectors import copy_columns, flattened, is_finite, flat_squared_norm, squared_distances
from asgrad.memory.constants import (
    ATOMIC,
    BLOCKS,
    ALTERNATING,
    DOWNPOUR,
    ENCODES,
    MEASURE_EVERY,
    FEEDBACK,
    GROUPS,
    HALF_LOCKED,
    JOBS,
    KIND,
    LEASHED,
    LOCKED,
    MAX_NONFINITE,
    MAX_RETRIES,
    NEVER,
    OWN_BLOCK,
    PARTIAL_FROM,
    STEPS,
)
from asgrad.problems.base import Packed, gradient_type
from asgrad.stepsizes.base import FACTOR
from asgrad.training.shared_memory.buffers import (
    ARRIVED,
    DRAW,
    DROPPED,
    BLOCK_END,
    BLOCK_START,
    MODEL_SLOT,
    IN_FLIGHT,
    DRAW_LIMIT,
    LOCK,
    LOGGED,
    MAX_DELAY,
    MEASURED,
    FINISHED,
    PAUSED,
    VIEW_SLOT,
    READ_STEP,
    NONFINITE,
    NONFINITE_JOBS,
    WRITTEN_SINCE_EXCHANGE,
    STEP,
    STOP,
    WORKER,
    WRITTEN,
    make_thread_buffers,
    make_shared_buffers,
)
from asgrad.training.shared_memory.downpour import exchange, make_step, record_view, release_after_nonfinite, prepare_job
from asgrad.training.shared_memory.groups import (
    average_if_due,
    count_step,
    begin_group_job,
    select_shard,
    set_mean,
)
from asgrad.training.shared_memory.leashed import (
    acquire_latest,
    release_slot,
    unpack_slot,
    publish,
    unpack_step,
    acquire_free_slot,
)
from asgrad.training.shared_memory.virtual_iterate import accumulate_residual, squared_distance_to_virtual


@noinline
def _descend_anew(x, g, stepsize, scale, x_new):
    """x_new = x − γ (factor · g), with the bits of a server's step."""
    stepsize, scale = stepsize[0], scale[0]  # x_new might be where they stand, for LLVM
    for i in range(x.size):
        x_new[i] = x[i] - stepsize * (scale * g[i])


@noinline
def _descend(x, g, stepsize, scale):
    """x −= γ (factor · g), with the same bits. As x_new = x it would take twice as long: LLVM finds
    that two arrays overlap, and takes one number at a time."""
    stepsize, scale = stepsize[0], scale[0]
    for i in range(x.size):
        x[i] -= stepsize * (scale * g[i])


@noinline
def _descend_atomic(x, g, stepsize, scale):
    """x −= γ (factor · g), each coordinate in one piece."""
    for i in range(x.size):
        add_atomic(x, i, -(stepsize[0] * (scale[0] * g[i])))


@inlined
def begin_job(shared, own):
    """Say whether there is another job: not if the run has ended or pauses, the log is full, or
    the thread has done its share.

    A job's view is measured when the thread has written enough numbers since the last time: half
    to one and a half times as many as was asked for, or it might keep step with averages.
    """
    cursor = own.cursor
    goes_on = cursor[LOGGED] < own.log.shape[0] and load_atomic(shared.cells, STOP) == 0
    goes_on &= cursor[DRAW] < cursor[DRAW_LIMIT]
    if shared.settings[KIND] == DOWNPOUR:
        goes_on = prepare_job(shared, own, goes_on)
    if not goes_on:
        return False
    cursor[MEASURED] = cursor[WRITTEN] >= shared.settings[MEASURE_EVERY]
    if cursor[MEASURED]:
        half = shared.settings[MEASURE_EVERY] // shared.dim // 2
        chance = np.int64(mix(cursor[WORKER], cursor[DRAW]) >> np.uint64(1))
        cursor[WRITTEN] = shared.dim * (chance % (2 * half + 1) - half)
    return True


@inlined
def is_usable(g, sums):
    """Say whether all numbers of a gradient are finite; its squared length is left in sums[0].

    Of every gradient, for M: a single long one may be all that moves the model.
    """
    flat_squared_norm(g, sums)
    if sums[0] < np.inf:
        return True
    found = 0
    for i in range(g.size):  # their squares may be too large, and not they
        found |= g[i] - g[i] != 0
    return found == 0


@inlined
def measure_view(shared, own, x):
    """Note how far `x`, which is about to be changed, or its x̃, is from what the thread has read.

    Before its step is counted: whatever others have written by then, they have counted before.
    """
    if own.cursor[MEASURED]:
        found = own.distances[own.cursor[LOGGED]]
        if shared.settings[KIND] == DOWNPOUR:
            record_view(shared, own, x)
        elif shared.settings[ENCODES] != 0 or shared.settings[GROUPS] > 1:
            found[0] = squared_distance_to_virtual(shared, x, shared.models[own.cursor[VIEW_SLOT]][: shared.dim])
        else:
            squared_distances(x, shared.models[own.cursor[VIEW_SLOT]][: shared.dim], own.sums)
            found[0] = own.sums[0]


def _begin(shared, own):
    """Read the model, as the scheme has it, if there is another job."""
    cursor, kind = own.cursor, shared.settings[KIND]
    if not begin_job(shared, own):
        return False
    if kind == LEASHED:
        word = acquire_latest(shared)
        cursor[READ_STEP], cursor[VIEW_SLOT] = unpack_step(word), unpack_slot(word)
        return True
    if kind == DOWNPOUR:
        return True
    if kind == LOCKED:
        lock(shared.cells, LOCK)
    cursor[READ_STEP] = load_atomic(shared.cells, STEP)
    if shared.settings[GROUPS] > 1:
        begin_group_job(shared, cursor)
    copy_columns(
        shared.models[cursor[VIEW_SLOT]][: shared.dim], 0, shared.models[cursor[MODEL_SLOT]][: shared.dim]
    )
    if kind == LOCKED:
        unlock(shared.cells, LOCK)
    return True


@inlined
def _may_step(shared, step):
    """Say whether the run has such a step; the last one ends it."""
    if step + 1 >= shared.settings[STEPS]:
        store_atomic(shared.cells, STOP, FINISHED)
    return step < shared.settings[STEPS]


@inlined
def _may_arrive(shared):
    """Say whether the run takes another job; the last one, where there is a limit, ends it."""
    limit = shared.settings[JOBS]
    if limit == NEVER:
        return True
    count = add_atomic(shared.cells, ARRIVED, 1) + 1
    if count >= limit:
        store_atomic(shared.cells, STOP, FINISHED)
    return count <= limit


@inlined
def claim_step(factor, shared, own):
    """Return the step that a thread makes by changing its model, and set its factor."""
    if shared.settings[KIND] == DOWNPOUR:
        return make_step(shared, own)
    step = add_atomic(shared.cells, STEP, 1)
    if not _may_step(shared, step):
        return IN_FLIGHT
    delay = step - own.cursor[READ_STEP]
    if shared.settings[GROUPS] > 1:
        delay = count_step(shared, own.cursor)
    own.scale[0] = factor(shared.rule, shared.stepsize[0], delay)
    return step


@jitable
def is_partial(settings, draw):
    """Say whether a gradient changes only the block of its thread."""
    by_turns = settings[BLOCKS] == ALTERNATING and draw % 2 == 1 and draw >= settings[PARTIAL_FROM]
    return settings[BLOCKS] == OWN_BLOCK or by_turns


@inlined
def write_range(shared, own):
    """Return which coordinates the job's gradient changes: from the first to before the last."""
    if is_partial(shared.settings, own.cursor[DRAW]):
        return own.cursor[BLOCK_START], own.cursor[BLOCK_END]
    return 0, own.gradient.size


@inlined
def _write_in_place(factor, shared, own):
    """Change the one model, under a lock or without; return the step that this was."""
    kind, x = shared.settings[KIND], shared.models[own.cursor[MODEL_SLOT]][: shared.dim]
    locked = kind in (LOCKED, HALF_LOCKED)
    if locked:
        lock(shared.cells, LOCK)
    delay = load_atomic(shared.cells, STEP) - own.cursor[READ_STEP]
    if kind != DOWNPOUR and delay > own.cursor[MAX_DELAY]:  # few, and the farthest views among them
        own.cursor[MAX_DELAY], own.cursor[MEASURED] = delay, 1
    measure_view(shared, own, x)
    step = claim_step(factor, shared, own)
    if step >= 0:
        first, end = write_range(shared, own)
        some, g = flattened(x)[first:end], flattened(own.gradient)[first:end]
        if kind == ATOMIC:
            _descend_atomic(some, g, shared.stepsize, own.scale)
        else:
            _descend(some, g, shared.stepsize, own.scale)
        if shared.settings[ENCODES] != 0:
            accumulate_residual(shared, own, first, end)
    if locked:
        unlock(shared.cells, LOCK)
    return step


@inlined
def _write_anew(factor, shared, own, row):
    """Publish a changed copy of the latest model, unless others are faster too often.

    The delay is that against the model which is replaced, so its factor may change with each try.
    """
    place, step = acquire_free_slot(shared), DROPPED
    g = flattened(own.gradient)
    while step == DROPPED and row[2] <= shared.settings[MAX_RETRIES]:
        word = acquire_latest(shared)
        latest = shared.models[unpack_slot(word)][: shared.dim]
        if not _may_step(shared, unpack_step(word)):
            step = IN_FLIGHT
        else:
            delay = unpack_step(word) - own.cursor[READ_STEP]
            own.scale[0] = factor(shared.rule, shared.stepsize[0], delay)
            x, x_new = flattened(latest), flattened(shared.models[place][: shared.dim])
            _descend_anew(x, g, shared.stepsize, own.scale, x_new)
            if publish(shared, word, place):
                step = unpack_step(word)
                measure_view(shared, own, latest)
                if shared.settings[ENCODES] != 0:
                    accumulate_residual(shared, own, 0, g.size)
            else:
                row[2] += 1
        release_slot(shared, unpack_slot(word))
    if step < 0:
        release_slot(shared, place)
    return step


@inlined
def record_arrival(shared, own, is_finite):
    """Begin the job's row in the log, after `is_usable`; say whether its gradient may be used."""
    row = own.log[own.cursor[LOGGED]]
    own.distances[own.cursor[LOGGED], 0] = np.nan
    own.distances[own.cursor[LOGGED], 1] = own.sums[0]
    # Steps are counted on beyond the limit, by those who come too late for it.
    row[0] = min(own.cursor[READ_STEP], shared.settings[STEPS])
    row[1], row[2] = IN_FLIGHT, 0
    if not _may_arrive(shared):
        return False
    if not is_finite:
        row[1] = NONFINITE
        if shared.settings[KIND] == DOWNPOUR:
            release_after_nonfinite(shared, own)
        if add_atomic(shared.cells, NONFINITE_JOBS, 1) >= shared.settings[MAX_NONFINITE]:
            store_atomic(shared.cells, STOP, FINISHED)
    return is_finite


@inlined
def end_job(own, n_written, looks):
    """End the row, and go on to the next job. If the thread does not look at the clock it writes
    the time down that it saw last."""
    cursor = own.cursor
    own.log[cursor[LOGGED], 3] = nanoseconds() if looks else own.log[cursor[LOGGED] - 1, 3]
    cursor[LOGGED] += 1
    cursor[DRAW] += 1
    cursor[WRITTEN] += n_written
    cursor[WRITTEN_SINCE_EXCHANGE] += n_written


@inlined
def _copy(x, out):
    """out = x, for blocks of one shape."""
    flat, target = flattened(x), flattened(out)
    for i in range(target.size):
        target[i] = flat[i]


def _finish(encode, factor, key, shared, own):
    """Use the gradient, as the scheme has it, and write down what became of the job.

    It is encoded first, and once, however often it has to try; if it is dropped in the end, or too
    late for the last step, the encoder remembers what it did before. What is too late is in flight,
    and computed again if the run goes on.
    """
    cursor, settings = own.cursor, shared.settings
    may_step = is_usable(flattened(own.gradient), own.sums)
    row, is_leashed = own.log[cursor[LOGGED]], settings[KIND] == LEASHED
    encodes = settings[ENCODES] != 0 and may_step
    if encodes:
        _copy(own.memory, own.previous_memory)
        _copy(own.gradient, own.computed)
        encode_job(
            encode, shared.encoder, settings[FEEDBACK], own.gradient, cursor[WORKER], cursor[DRAW],
            key, own.memory, own.encoder_scratch,
        )  # fmt: skip
        may_step = is_finite(own.gradient)
    if record_arrival(shared, own, may_step):
        if is_leashed:
            row[1] = _write_anew(factor, shared, own, row)
        else:
            row[1] = _write_in_place(factor, shared, own)
            if settings[GROUPS] > 1 and row[1] >= 0:
                average_if_due(shared, own, row[1], key)
    if encodes and row[1] < 0:
        _copy(own.previous_memory, own.memory)
    if is_leashed:
        release_slot(shared, cursor[VIEW_SLOT])
    end_job(own, own.gradient.size, True)


def run_jobs(begin, finish, gradient, encode, factor, data, key, shared, own):
    """Do job after job until the run has ended or the log is full; compiled, or as plain Python."""
    cursor = own.cursor
    while begin(shared, own):
        x = shared.models[cursor[VIEW_SLOT]][: shared.dim]
        gradient(
            data.values, data.indices, data.layout, x, select_shard(cursor), cursor[DRAW], key,
            own.gradient, own.scratch, own.picks,
        )  # fmt: skip
        finish(encode, factor, key, shared, own)


def _look(shared, x):
    """Copy the model as it is now to `x`, as consistent as the scheme lets a thread see it; return
    its step."""
    kind, cells = shared.settings[KIND], shared.cells
    if kind == LEASHED:
        word = acquire_latest(shared)
        copy_columns(x, 0, shared.models[unpack_slot(word)][: shared.dim])
        release_slot(shared, unpack_slot(word))
        return unpack_step(word)
    if kind in (LOCKED, HALF_LOCKED, DOWNPOUR):
        lock(cells, LOCK)
    step = load_atomic(cells, STEP)
    copy_columns(x, 0, shared.models[0][: shared.dim])
    if shared.settings[GROUPS] > 1:
        set_mean(shared, x)
    if kind in (LOCKED, HALF_LOCKED, DOWNPOUR):
        unlock(cells, LOCK)
    return min(step, shared.settings[STEPS])


@compiled(types.void(types.int64[::1]))
def prepare(cells):
    """Make the lock, before any thread starts."""
    make_mutex(cells, LOCK)


@compiled(types.boolean(types.int64[::1]))
def pause(cells):
    """Have threads begin no other job, unless the run is over; say whether it is not."""
    return compare_and_swap(cells, STOP, 0, PAUSED)


@cache
def numba_types(dtype: str) -> tuple[Any, Any, Any]:
    """Return the types of the problem's data, of what is shared, and of what is a thread's own."""
    one = np.zeros(1, dtype)
    data = Packed(one, np.zeros(1, np.int32), np.zeros(1, np.int64))
    shared = make_shared_buffers(1, one, {}, 1.0)
    own = make_thread_buffers(0, (0, 0), (0, 1), 1, dtype, (one, np.zeros(1, np.int64)))
    return struct_ref_type(data), struct_ref_type(shared), struct_ref_type(own)


@cache
def _pieces(dtype: str) -> tuple[tuple[Any, Any], tuple[Any, Any]]:
    """Return what begins a job and what finishes it, each with its signature."""
    _, shared, own = numba_types(dtype)
    begin = types.boolean(shared, own)
    encode = KernelPointerType(encoder_type(numba.from_dtype(np.dtype(dtype))))
    finish = types.void(encode, KernelPointerType(FACTOR), types.int64, shared, own)
    return (compiled(begin)(_begin), begin), (compiled(finish)(_finish), finish)


@cache
def compiled_loop(dtype: str) -> Callable[..., None]:
    """Return `run_jobs` for a compiled gradient, which is its first argument."""
    data, shared, own = numba_types(dtype)
    pieces = _pieces(dtype)
    f = numba.from_dtype(np.dtype(dtype))
    called = [*(kind for _, kind in pieces), gradient_type(f), encoder_type(f), FACTOR]
    calls = [KernelPointerType(kind) for kind in called]
    signature = types.void(*calls, data, types.int64, shared, own)
    return partial(
        entry_point(compiled(signature)(run_jobs), signature),
        *(KernelPointer(function, kind) for function, kind in pieces),
    )


@cache
def plain_loop(dtype: str) -> Callable[..., None]:
    """Return `run_jobs` for a gradient in plain Python, which is its first argument."""
    return partial(run_jobs, *(entry_point(function, kind) for function, kind in _pieces(dtype)))


@cache
def get_exchange(dtype: str) -> Callable[..., None]:
    """Return the entry point of what brings the steps of a thread with a copy of its own."""
    _, shared, own = numba_types(dtype)
    signature = types.void(shared, own)
    return entry_point(compiled(signature)(exchange.py_func), signature)


@cache
def get_model_reader(dtype: str) -> Callable[..., int]:
    """Return the entry point of what copies the model: (shared, x) → its step."""
    block = types.Array(numba.from_dtype(np.dtype(dtype)), 2, "C")
    signature = types.int64(numba_types(dtype)[1], block)
    return entry_point(compiled(signature)(_look), signature)
