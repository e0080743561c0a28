"""Downpour SGD: every thread changes a copy of its own, and brings what it has done now and then.

The model stands in the first place, behind it P copies, one of each thread; then what each had read
of the model, and what it has noted of the last view that is to be measured.
"""

from __future__ import annotations

import numpy as np

from asgrad.kernels import noinline, inlined
from asgrad.kernels.atomics import (
    add_atomic,
    load_atomic,
    lock,
    compare_and_swap,
    store_atomic,
    unlock,
)
from asgrad.kernels.random import mix
from asgrad.kernels.vectors import copy_columns, flattened
from asgrad.memory.constants import MEASURE_EVERY, VECTORS_PER_THREAD, PERIOD, STEPS
from asgrad.training.shared_memory.buffers import (
    DRAW,
    MODEL_SLOT,
    IN_FLIGHT,
    STEPS_LEFT,
    LOCK,
    LOGGED,
    LOCAL_STEPS,
    MEASURED_ROW,
    NOTHING_READ,
    FINISHED,
    RESERVED_STEPS,
    READ_STEP,
    WRITTEN_SINCE_EXCHANGE,
    STEP,
    STOP,
    NUMBERED_ROWS,
    WORKER,
    WRITTEN,
)

_SHARE = 64
"""Steps that a thread promises to make at once, so that a run has as many as it was asked for: to
count each in one place would take as long as to write it."""
_NO_WORD = -1
"""In the place of steps that are left: the last gradient was refused, and nothing is promised until
one is not."""


@inlined
def _promise(shared):
    """Return how many steps the thread may make, none if others have promised all that are left.

    Never more than there are, not even for a moment: another thread might leave because of it. And
    few towards the end, so that nobody has many left when the others are done.
    """
    portions = 4 * (shared.models.shape[0] // VECTORS_PER_THREAD)
    while True:
        promised = load_atomic(shared.cells, RESERVED_STEPS)
        left = shared.settings[STEPS] - promised
        if left <= 0:
            return 0
        count = min(left // portions + 1, _SHARE)
        if compare_and_swap(shared.cells, RESERVED_STEPS, promised, promised + count):
            return count


@inlined
def _give_back(shared, own, left):
    """Let others make the steps that the thread had promised."""
    add_atomic(shared.cells, RESERVED_STEPS, -max(own.cursor[STEPS_LEFT], 0))
    own.cursor[STEPS_LEFT] = left


@inlined
def release_after_nonfinite(shared, own):
    """Promise nothing after a gradient that cannot be used: there might be no other."""
    _give_back(shared, own, _NO_WORD)


@inlined
def prepare_job(shared, own, goes_on):
    """Exchange if that is due, or the thread does not go on; say whether it has a step to make."""
    cursor = own.cursor
    if goes_on and cursor[STEPS_LEFT] == 0:
        cursor[STEPS_LEFT] = _promise(shared)
        goes_on = cursor[STEPS_LEFT] > 0
    if not goes_on:
        _give_back(shared, own, 0)
    if not goes_on or cursor[WRITTEN_SINCE_EXCHANGE] >= shared.settings[PERIOD] * own.gradient.size:
        exchange(shared, own)
    return goes_on


@inlined
def make_step(shared, own):
    """Count a step of the thread, which has no number yet."""
    if own.cursor[STEPS_LEFT] == _NO_WORD:
        own.cursor[STEPS_LEFT] = _promise(shared)
        if own.cursor[STEPS_LEFT] == 0:
            return IN_FLIGHT
    own.cursor[LOCAL_STEPS] += 1
    own.cursor[STEPS_LEFT] -= 1
    own.scale[0] = 1.0
    return 0


@inlined
def record_view(shared, own, x):
    """Keep how far the view `x` is ahead of x̃ by what the thread itself has done, until it knows
    what others have meanwhile.

    The next one is that of another place between two exchanges: they might come in step.
    """
    n_threads = shared.models.shape[0] // VECTORS_PER_THREAD
    read = flattened(shared.models[own.cursor[MODEL_SLOT] + n_threads][: shared.dim])
    ahead = flattened(shared.models[own.cursor[MODEL_SLOT] + 2 * n_threads][: shared.dim])
    _set_ahead(ahead, flattened(x), read, flattened(own.residuals), shared.stepsize[0], n_threads)
    own.cursor[MEASURED_ROW] = own.cursor[LOGGED]
    if shared.settings[MEASURE_EVERY] > x.size:
        period = shared.settings[PERIOD] * x.size
        own.cursor[WRITTEN] = -(np.int64(mix(0, own.cursor[DRAW]) >> np.uint64(1)) % period)


@noinline
def exchange(shared, own):
    """x ← x + (x_i − r_i)/P, x_i ← x, r_i ← x: bring the thread's steps, and read those of others.

    The steps get their numbers, one after the other.
    """
    cursor, cells, home = own.cursor, shared.cells, own.cursor[MODEL_SLOT]
    n_threads = shared.models.shape[0] // VECTORS_PER_THREAD
    model, mine = (
        flattened(shared.models[0][: shared.dim]),
        flattened(shared.models[home][: shared.dim]),
    )
    read = flattened(shared.models[home + n_threads][: shared.dim])
    lock(cells, LOCK)
    step = load_atomic(cells, STEP)
    if cursor[MEASURED_ROW] >= 0:
        ahead = flattened(shared.models[home + 2 * n_threads][: shared.dim])
        own.distances[cursor[MEASURED_ROW], 0] = _square_apart(shared, cursor[WORKER], model, read, ahead)
    if shared.residuals.shape[0] > 0:
        copy_columns(shared.residuals[cursor[WORKER]], 0, own.residuals)
    if cursor[READ_STEP] == NOTHING_READ:
        copy_columns(shared.models[home][: shared.dim], 0, shared.models[0][: shared.dim])
        copy_columns(
            shared.models[home + n_threads][: shared.dim], 0, shared.models[0][: shared.dim]
        )
    else:
        _bring(model, mine, read, n_threads)
    store_atomic(cells, STEP, step + cursor[LOCAL_STEPS])
    unlock(cells, LOCK)
    if step + cursor[LOCAL_STEPS] >= shared.settings[STEPS]:
        store_atomic(cells, STOP, FINISHED)
    _number(own, step, n_threads)
    cursor[READ_STEP] = step + cursor[LOCAL_STEPS]
    cursor[NUMBERED_ROWS], cursor[LOCAL_STEPS], cursor[WRITTEN_SINCE_EXCHANGE], cursor[MEASURED_ROW] = cursor[LOGGED], 0, 0, -1


@noinline
def _bring(model, mine, read, n_threads):
    """Exchange; where nobody else has written the model is the copy to the last bit, if P = 1."""
    count = model.dtype.type(n_threads)  # else single precision is divided in double
    for i in range(model.size):
        new = mine[i] if n_threads == 1 else model[i] + (mine[i] - read[i]) / count
        model[i] = new
        mine[i] = new
        read[i] = new


@noinline
def _set_ahead(ahead, view, read, kept_back, pace, n_threads):
    """A copy goes P times as far as x̃, at the pace P γ, but for what is kept back."""
    rest, stepsize = view.dtype.type(1.0 - 1.0 / n_threads), view.dtype.type(pace / n_threads)
    for i in range(ahead.size):
        ahead[i] = rest * (view[i] - read[i])
    for i in range(kept_back.size):
        ahead[i] += stepsize * kept_back[i]


@noinline
def _square_apart(shared, worker, model, read, ahead):
    """Return ‖x̃ − view‖², x̃ with the steps that the thread had made before the view."""
    found, n_encoding = 0.0, shared.residuals.shape[0]
    stepsize = np.float64(shared.stepsize[0]) / max(n_encoding, 1)
    for i in range(model.size):
        of_others = np.float64(model[i]) - read[i]
        for other in range(n_encoding):
            of_others -= stepsize * shared.residuals[other, i, 0] * (other != worker)
        found += (of_others - ahead[i]) ** 2
    return found


@noinline
def _number(own, step, n_threads):
    """Write the steps into the log. One thread alone has read what it had written before each."""
    read = own.cursor[READ_STEP]
    for at in range(own.cursor[NUMBERED_ROWS], own.cursor[LOGGED]):
        row = own.log[at]
        row[0] = read
        if row[1] >= 0:
            row[1] = step
            step += 1
            read += n_threads == 1
