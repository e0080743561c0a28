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
    BY_TURNS,
    DOWNPOUR,
    ENCODES,
    EVERY,
    FEEDBACK,
    GROUPS,
    HALF_LOCKED,
    JOBS,
    KIND,
    LEASHED,
    LOCKED,
    MAX_REFUSED,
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
    END,
    FIRST,
    HOME,
    IN_FLIGHT,
    LAST,
    LOCK,
    LOGGED,
    LONGEST,
    MEASURED,
    OVER,
    PAUSED,
    PLACE,
    READ,
    REFUSED,
    REFUSED_JOBS,
    SINCE,
    STEP,
    STOP,
    WORKER,
    WRITTEN,
    new_own,
    new_shared,
)
from asgrad.training.shared_memory.downpour import exchange, make_step, note_view, refuse, take_turn
from asgrad.training.shared_memory.groups import (
    average_if_due,
    count_step,
    join,
    owner_of,
    set_mean,
)
from asgrad.training.shared_memory.leashed import (
    hold_latest,
    let_go,
    place_of,
    publish,
    step_of,
    take_free,
)
from asgrad.training.shared_memory.virtual_iterate import keep_back, square_from_path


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
def begins(shared, own):
    """Say whether there is another job: not if the run has ended or pauses, the log is full, or
    the thread has done its share.

    A job's view is measured when the thread has written enough numbers since the last time: half
    to one and a half times as many as was asked for, or it might keep step with averages.
    """
    cursor = own.cursor
    goes_on = cursor[LOGGED] < own.log.shape[0] and load_atomic(shared.cells, STOP) == 0
    goes_on &= cursor[DRAW] < cursor[LAST]
    if shared.settings[KIND] == DOWNPOUR:
        goes_on = take_turn(shared, own, goes_on)
    if not goes_on:
        return False
    cursor[MEASURED] = cursor[WRITTEN] >= shared.settings[EVERY]
    if cursor[MEASURED]:
        half = shared.settings[EVERY] // shared.dim // 2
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
def measure(shared, own, x):
    """Note how far `x`, which is about to be changed, or its x̃, is from what the thread has read.

    Before its step is counted: whatever others have written by then, they have counted before.
    """
    if own.cursor[MEASURED]:
        found = own.distances[own.cursor[LOGGED]]
        if shared.settings[KIND] == DOWNPOUR:
            note_view(shared, own, x)
        elif shared.settings[ENCODES] != 0 or shared.settings[GROUPS] > 1:
            found[0] = square_from_path(shared, x, shared.models[own.cursor[PLACE]][: shared.dim])
        else:
            squared_distances(x, shared.models[own.cursor[PLACE]][: shared.dim], own.sums)
            found[0] = own.sums[0]


def _begin(shared, own):
    """Read the model, as the scheme has it, if there is another job."""
    cursor, kind = own.cursor, shared.settings[KIND]
    if not begins(shared, own):
        return False
    if kind == LEASHED:
        word = hold_latest(shared)
        cursor[READ], cursor[PLACE] = step_of(word), place_of(word)
        return True
    if kind == DOWNPOUR:
        return True
    if kind == LOCKED:
        lock(shared.cells, LOCK)
    cursor[READ] = load_atomic(shared.cells, STEP)
    if shared.settings[GROUPS] > 1:
        join(shared, cursor)
    copy_columns(
        shared.models[cursor[PLACE]][: shared.dim], 0, shared.models[cursor[HOME]][: shared.dim]
    )
    if kind == LOCKED:
        unlock(shared.cells, LOCK)
    return True


@inlined
def _may_step(shared, step):
    """Say whether the run has such a step; the last one ends it."""
    if step + 1 >= shared.settings[STEPS]:
        store_atomic(shared.cells, STOP, OVER)
    return step < shared.settings[STEPS]


@inlined
def _may_arrive(shared):
    """Say whether the run takes another job; the last one, where there is a limit, ends it."""
    limit = shared.settings[JOBS]
    if limit == NEVER:
        return True
    count = add_atomic(shared.cells, ARRIVED, 1) + 1
    if count >= limit:
        store_atomic(shared.cells, STOP, OVER)
    return count <= limit


@inlined
def claim_step(factor, shared, own):
    """Return the step that a thread makes by changing its model, and set its factor."""
    if shared.settings[KIND] == DOWNPOUR:
        return make_step(shared, own)
    step = add_atomic(shared.cells, STEP, 1)
    if not _may_step(shared, step):
        return IN_FLIGHT
    delay = step - own.cursor[READ]
    if shared.settings[GROUPS] > 1:
        delay = count_step(shared, own.cursor)
    own.scale[0] = factor(shared.rule, shared.stepsize[0], delay)
    return step


@jitable
def is_partial(settings, draw):
    """Say whether a gradient changes only the block of its thread."""
    by_turns = settings[BLOCKS] == BY_TURNS and draw % 2 == 1 and draw >= settings[PARTIAL_FROM]
    return settings[BLOCKS] == OWN_BLOCK or by_turns


@inlined
def written(shared, own):
    """Return which coordinates the job's gradient changes: from the first to before the last."""
    if is_partial(shared.settings, own.cursor[DRAW]):
        return own.cursor[FIRST], own.cursor[END]
    return 0, own.gradient.size


@inlined
def _write_in_place(factor, shared, own):
    """Change the one model, under a lock or without; return the step that this was."""
    kind, x = shared.settings[KIND], shared.models[own.cursor[HOME]][: shared.dim]
    locked = kind in (LOCKED, HALF_LOCKED)
    if locked:
        lock(shared.cells, LOCK)
    delay = load_atomic(shared.cells, STEP) - own.cursor[READ]
    if kind != DOWNPOUR and delay > own.cursor[LONGEST]:  # few, and the farthest views among them
        own.cursor[LONGEST], own.cursor[MEASURED] = delay, 1
    measure(shared, own, x)
    step = claim_step(factor, shared, own)
    if step >= 0:
        first, end = written(shared, own)
        some, g = flattened(x)[first:end], flattened(own.gradient)[first:end]
        if kind == ATOMIC:
            _descend_atomic(some, g, shared.stepsize, own.scale)
        else:
            _descend(some, g, shared.stepsize, own.scale)
        if shared.settings[ENCODES] != 0:
            keep_back(shared, own, first, end)
    if locked:
        unlock(shared.cells, LOCK)
    return step


@inlined
def _write_anew(factor, shared, own, row):
    """Publish a changed copy of the latest model, unless others are faster too often.

    The delay is that against the model which is replaced, so its factor may change with each try.
    """
    place, step = take_free(shared), DROPPED
    g = flattened(own.gradient)
    while step == DROPPED and row[2] <= shared.settings[MAX_RETRIES]:
        word = hold_latest(shared)
        latest = shared.models[place_of(word)][: shared.dim]
        if not _may_step(shared, step_of(word)):
            step = IN_FLIGHT
        else:
            delay = step_of(word) - own.cursor[READ]
            own.scale[0] = factor(shared.rule, shared.stepsize[0], delay)
            x, x_new = flattened(latest), flattened(shared.models[place][: shared.dim])
            _descend_anew(x, g, shared.stepsize, own.scale, x_new)
            if publish(shared, word, place):
                step = step_of(word)
                measure(shared, own, latest)
                if shared.settings[ENCODES] != 0:
                    keep_back(shared, own, 0, g.size)
            else:
                row[2] += 1
        let_go(shared, place_of(word))
    if step < 0:
        let_go(shared, place)
    return step


@inlined
def arrives(shared, own, is_finite):
    """Begin the job's row in the log, after `is_usable`; say whether its gradient may be used."""
    row = own.log[own.cursor[LOGGED]]
    own.distances[own.cursor[LOGGED], 0] = np.nan
    own.distances[own.cursor[LOGGED], 1] = own.sums[0]
    # Steps are counted on beyond the limit, by those who come too late for it.
    row[0] = min(own.cursor[READ], shared.settings[STEPS])
    row[1], row[2] = IN_FLIGHT, 0
    if not _may_arrive(shared):
        return False
    if not is_finite:
        row[1] = REFUSED
        if shared.settings[KIND] == DOWNPOUR:
            refuse(shared, own)
        if add_atomic(shared.cells, REFUSED_JOBS, 1) >= shared.settings[MAX_REFUSED]:
            store_atomic(shared.cells, STOP, OVER)
    return is_finite


@inlined
def ends(own, n_written, looks):
    """End the row, and go on to the next job. If the thread does not look at the clock it writes
    the time down that it saw last."""
    cursor = own.cursor
    own.log[cursor[LOGGED], 3] = nanoseconds() if looks else own.log[cursor[LOGGED] - 1, 3]
    cursor[LOGGED] += 1
    cursor[DRAW] += 1
    cursor[WRITTEN] += n_written
    cursor[SINCE] += n_written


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
        _copy(own.memory, own.before)
        _copy(own.gradient, own.computed)
        encode_job(
            encode, shared.encoder, settings[FEEDBACK], own.gradient, cursor[WORKER], cursor[DRAW],
            key, own.memory, own.encoder_scratch,
        )  # fmt: skip
        may_step = is_finite(own.gradient)
    if arrives(shared, own, may_step):
        if is_leashed:
            row[1] = _write_anew(factor, shared, own, row)
        else:
            row[1] = _write_in_place(factor, shared, own)
            if settings[GROUPS] > 1 and row[1] >= 0:
                average_if_due(shared, own, row[1], key)
    if encodes and row[1] < 0:
        _copy(own.before, own.memory)
    if is_leashed:
        let_go(shared, cursor[PLACE])
    ends(own, own.gradient.size, True)


def take_part(begin, finish, gradient, encode, factor, data, key, shared, own):
    """Do job after job until the run has ended or the log is full; compiled, or as plain Python."""
    cursor = own.cursor
    while begin(shared, own):
        x = shared.models[cursor[PLACE]][: shared.dim]
        gradient(
            data.values, data.indices, data.layout, x, owner_of(cursor), cursor[DRAW], key,
            own.gradient, own.scratch, own.picks,
        )  # fmt: skip
        finish(encode, factor, key, shared, own)


def _look(shared, x):
    """Copy the model as it is now to `x`, as consistent as the scheme lets a thread see it; return
    its step."""
    kind, cells = shared.settings[KIND], shared.cells
    if kind == LEASHED:
        word = hold_latest(shared)
        copy_columns(x, 0, shared.models[place_of(word)][: shared.dim])
        let_go(shared, place_of(word))
        return step_of(word)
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
def kinds(dtype: str) -> tuple[Any, Any, Any]:
    """Return the types of the problem's data, of what is shared, and of what is a thread's own."""
    one = np.zeros(1, dtype)
    data = Packed(one, np.zeros(1, np.int32), np.zeros(1, np.int64))
    shared = new_shared(1, one, {}, 1.0)
    own = new_own(0, (0, 0), (0, 1), 1, dtype, (one, np.zeros(1, np.int64)))
    return struct_ref_type(data), struct_ref_type(shared), struct_ref_type(own)


@cache
def _pieces(dtype: str) -> tuple[tuple[Any, Any], tuple[Any, Any]]:
    """Return what begins a job and what finishes it, each with its signature."""
    _, shared, own = kinds(dtype)
    begin = types.boolean(shared, own)
    encode = KernelPointerType(encoder_type(numba.from_dtype(np.dtype(dtype))))
    finish = types.void(encode, KernelPointerType(FACTOR), types.int64, shared, own)
    return (compiled(begin)(_begin), begin), (compiled(finish)(_finish), finish)


@cache
def compiled_loop(dtype: str) -> Callable[..., None]:
    """Return `take_part` for a compiled gradient, which is its first argument."""
    data, shared, own = kinds(dtype)
    pieces = _pieces(dtype)
    f = numba.from_dtype(np.dtype(dtype))
    called = [*(kind for _, kind in pieces), gradient_type(f), encoder_type(f), FACTOR]
    calls = [KernelPointerType(kind) for kind in called]
    signature = types.void(*calls, data, types.int64, shared, own)
    return partial(
        entry_point(compiled(signature)(take_part), signature),
        *(KernelPointer(function, kind) for function, kind in pieces),
    )


@cache
def plain_loop(dtype: str) -> Callable[..., None]:
    """Return `take_part` for a gradient in plain Python, which is its first argument."""
    return partial(take_part, *(entry_point(function, kind) for function, kind in _pieces(dtype)))


@cache
def bring(dtype: str) -> Callable[..., None]:
    """Return the entry point of what brings the steps of a thread with a copy of its own."""
    _, shared, own = kinds(dtype)
    signature = types.void(shared, own)
    return entry_point(compiled(signature)(exchange.py_func), signature)


@cache
def look(dtype: str) -> Callable[..., int]:
    """Return the entry point of what copies the model: (shared, x) → its step."""
    block = types.Array(numba.from_dtype(np.dtype(dtype)), 2, "C")
    signature = types.int64(kinds(dtype)[1], block)
    return entry_point(compiled(signature)(_look), signature)
