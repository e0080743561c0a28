# mypy: allow-untyped-defs
"""The thread loops of `hogwild` and `downpour` that step along the rows of a linear model's data.

A sample's gradient is its row times the slopes of the loss, so it need not be stored. The results
have the bits of `sparse_loop`, except with `lazy_l2`.
"""

from __future__ import annotations

import numpy as np

from asgrad.kernels import inlined, noinline
from asgrad.kernels.atomics import load_atomic
from asgrad.kernels.simd import SIMD_WIDTH, load, multiply, store, subtract
from asgrad.kernels.vectors import copy_columns, exp_nonpositive, flattened, prefetch
from asgrad.methods.memory.constants import DOWNPOUR, KIND, RECORDS, SEQUENTIAL, SHRINKS, STEPS
from asgrad.problems.kernel_signatures import PICKS_OFFSET
from asgrad.problems.linear.kernels import (
    GRADIENT,
    LOGISTIC,
    compute_scores,
    get_center,
    logistic_slope,
    softmax_slopes,
)
from asgrad.problems.sampling import (
    BATCH,
    FEATURES,
    HEAD,
    LOSS,
    N_FEATURES,
    N_OUTPUTS,
    N_SHARDS,
    N_STORED,
    REGULARIZATION,
    cached_row,
    restore_picks,
    sample_batch,
)
from asgrad.training.shared_memory.buffers import (
    DRAW,
    LOGGED,
    MEASURED,
    MODEL_SLOT,
    READ_STEP,
    STEP,
    VIEW_SLOT,
    WORKER,
)
from asgrad.training.shared_memory.dense_loop import (
    begin_job,
    claim_step,
    end_job,
    is_usable,
    measure_view,
    record_arrival,
)
from asgrad.training.shared_memory.lazy_l2 import get_shrinkage, must_yield, shrink
from asgrad.training.shared_memory.sparse_loop import CLOCK_INTERVAL

_N_AUXILIARY = 2  # floats that the softmax needs; the slopes follow them in the scratch buffer


@inlined
def _prefetch_row(entries, indices, begin, end):
    """Prefetch a row in one loop, because the end of each loop is a mispredicted branch."""
    while True:
        prefetch(entries, begin)
        prefetch(entries, begin + 8)
        prefetch(indices, begin)
        if begin >= end:
            return
        begin += 16


@inlined
def _descend_single(x, entries, indices, span, coming, slope, stepsize, scale):
    """Step along the row entries in `span`, and prefetch the weights of the `coming` ones."""
    ahead, last = coming[0], max(coming[1] - 1, 0)
    for p in range(span[0], span[1]):
        x[indices[p]] -= stepsize * (scale * (entries[p] * slope))
        prefetch(x, indices[min(ahead, last)])
        ahead += 1


@noinline
def _descend_multiple(x, entries, indices, span, coming, slopes, stepsize, scale):
    """Compute `_descend_single` for several outputs."""
    ahead, last, width = coming[0], max(coming[1] - 1, 0), slopes.size
    vectorized = width - width % SIMD_WIDTH
    for p in range(span[0], span[1]):
        value, at, later = entries[p], indices[p] * width, indices[min(ahead, last)] * width
        for k in range(0, vectorized, SIMD_WIDTH):
            change = multiply(stepsize, multiply(scale, multiply(value, load(slopes, k))))
            store(x, at + k, subtract(load(x, at + k), change))
            prefetch(x, later + k)
        for k in range(vectorized, width):
            x[at + k] -= stepsize * (scale * (value * slopes[k]))
        prefetch(x, later + vectorized)
        prefetch(x, later + width - 1)
        ahead += 1


@noinline
def _measure_gradient(entries, slopes, private):
    """Store the gradient's squared norm for the log, and return True if the gradient is finite."""
    g, width = flattened(private.gradient), slopes.size
    if width == 1:
        for i in range(entries.size):
            g[i] = entries[i] * slopes[0]
    else:
        for i in range(entries.size):
            for k in range(width):
                g[i * width + k] = entries[i] * slopes[k]
    return is_usable(g[: entries.size * width], private.sums)


@inlined
def _unpack(data):
    """Return the entries, their columns, the row pointers and the targets of the packed data."""
    values, layout = data.values, data.layout
    starts = layout[HEAD + layout[N_SHARDS] + 2 :]
    return values[FEATURES:], data.indices, starts, values[FEATURES + layout[N_STORED] :]


@inlined
def _compute_slopes(data, row, x, slopes, shared, private):
    """Compute the slopes of a sample's loss. Return True if its gradient is certainly finite."""
    (entries, indices, starts, targets), layout = _unpack(data), data.layout
    width, real = slopes.size, x.dtype.type
    if width == 1:
        score, bound, y = real(0), real(0), targets[row]
        for p in range(starts[row], starts[row + 1]):
            score += entries[p] * x[indices[p]]
            bound += abs(entries[p])
        if shared.settings[SHRINKS]:
            score = real(score * get_shrinkage(shared, private))
            score += score - score  # NaN if the model has overflowed, as λx would show
        if layout[LOSS] == LOGISTIC:
            slopes[0] = logistic_slope(y, y * score, exp_nonpositive(-abs(y * score)), 1.0)
        else:
            slopes[0] = score - y
        return abs(bound * slopes[0]) < np.inf
    z, picks = slopes.reshape(1, width), private.touched[3:4]  # the one-element batch [0]
    table = x.reshape(layout[N_FEATURES], width)
    compute_scores(data.values, indices, starts, table, row, picks, 0, 1, z)
    if shared.settings[SHRINKS]:
        shrinkage = get_shrinkage(shared, private)
        for k in range(width):
            slopes[k] *= shrinkage
    softmax_slopes(targets, row, picks, 0, 1, 1.0, z, z, GRADIENT, private.scratch[:_N_AUXILIARY])
    return abs(slopes[0]) <= 1  # otherwise all are NaN


@inlined
def _descend(data, row, next_row, x, slopes, stepsize, scale):
    """Step along the gradient of `row`, and prefetch the weights of `next_row`."""
    entries, indices, starts, _ = _unpack(data)
    span, coming = (starts[row], starts[row + 1]), (starts[next_row], starts[next_row + 1])
    if slopes.size == 1:
        _descend_single(x, entries, indices, span, coming, slopes[0], stepsize, scale)
    else:
        _descend_multiple(x, entries, indices, span, coming, slopes, stepsize, scale)


def run_row_jobs(factor, observe, schedule, data, key, shared, private):
    """Run a thread's jobs of one sample until the run stops, its log is full or it must yield."""
    cursor, cells, settings, layout = private.cursor, shared.cells, shared.settings, data.layout
    entries, indices, starts, targets = _unpack(data)
    model = shared.models[cursor[MODEL_SLOT]][: shared.dim]
    x, slopes = flattened(model), private.scratch[_N_AUXILIARY:][: layout[N_OUTPUTS]]
    row_cache, drawn = private.touched[4:PICKS_OFFSET], cursor[DRAW]
    shrinks, records = settings[SHRINKS] != 0, settings[RECORDS] != 0
    row = row1 = row2 = row3 = row4 = 0  # of this job and the next four
    private.scale[0] = 1.0
    while not (shrinks and must_yield(shared, private)):
        if not begin_job(shared, private):
            return
        while drawn <= cursor[DRAW] + 4:
            row, row1, row2, row3 = row1, row2, row3, row4
            row4 = cached_row(layout, cursor[WORKER], drawn, key, row_cache)
            drawn += 1
        prefetch(starts, row4)
        prefetch(targets, row4)
        prefetch(flattened(private.log), (cursor[LOGGED] + 4) * private.log.shape[1])
        _prefetch_row(entries, indices, starts[row2], starts[row2 + 1])
        if settings[KIND] != DOWNPOUR:
            cursor[READ_STEP] = load_atomic(cells, STEP)
        if records and cursor[MEASURED] and cursor[VIEW_SLOT] != cursor[MODEL_SLOT]:
            copy_columns(shared.models[cursor[VIEW_SLOT]][: shared.dim], 0, model)
        begin, end = starts[row], starts[row + 1]
        is_finite = _compute_slopes(data, row, x, slopes, shared, private)
        if records or not is_finite:
            is_finite = _measure_gradient(entries[begin:end], slopes, private)
        if record_arrival(shared, private, is_finite):
            if records:
                measure_view(shared, private, model)
            step = cursor[READ_STEP]
            if settings[SEQUENTIAL] and step + 1 < settings[STEPS]:
                cells[STEP] = step + 1  # an atomic addition would wait for all earlier writes
            else:
                step = claim_step(factor, observe, schedule, shared, private)
            if step >= 0:
                scale = private.scale[0]
                if shrinks:
                    shrinkage = _shrink(data, x, shared, private)
                    scale = x.dtype.type(scale / shrinkage)
                _descend(data, row, row1, x, slopes, private.stepsizes[0], scale)
            private.log[cursor[LOGGED], 1] = step
        reads_clock = cursor[LOGGED] % CLOCK_INTERVAL == 0 if records else cursor[LOGGED] == 0
        end_job(private, (end - begin) * slopes.size, reads_clock)


@inlined
def _shrink(data, x, shared, private):
    """Call `shrink`, and move a weight with a center toward that instead of toward zero."""
    strength = data.values[REGULARIZATION]
    shrinkage = shrink(shared, private, strength)
    centered, center = get_center(data.values, data.layout)
    if centered >= 0:
        x[centered] += strength * private.stepsizes[0] * private.scale[0] * center / shrinkage
    return shrinkage


def run_lazy_batch_jobs(factor, observe, schedule, data, key, shared, private):
    """Do the work of `run_row_jobs` for larger batches, in an unrecorded run with "lazy-l2"."""
    cursor, layout, picks = private.cursor, data.layout, private.picks
    entries, indices, starts, _ = _unpack(data)
    x, width = flattened(shared.models[cursor[MODEL_SLOT]][: shared.dim]), layout[N_OUTPUTS]
    while not must_yield(shared, private):
        if not begin_job(shared, private):
            return
        if shared.settings[KIND] != DOWNPOUR:
            cursor[READ_STEP] = load_atomic(shared.cells, STEP)
        shard, count = sample_batch(layout, cursor[WORKER], cursor[DRAW], key, picks)
        slopes = private.scratch[_N_AUXILIARY:][: count * width].reshape(count, width)
        first, is_finite, n_entries = layout[HEAD + shard], True, 0
        for i in range(count):
            row, later = first + picks[i], first + picks[min(i + 2, count - 1)]
            _prefetch_row(entries, indices, starts[later], starts[later + 1])
            is_finite &= _compute_slopes(data, row, x, slopes[i], shared, private)
            n_entries += starts[row + 1] - starts[row]
        if record_arrival(shared, private, is_finite):
            step = claim_step(factor, observe, schedule, shared, private)
            if step >= 0:
                shrinkage = _shrink(data, x, shared, private)
                scale = x.dtype.type(private.scale[0] / (count * shrinkage))
                for i in range(count):
                    row = first + picks[i]
                    _descend(data, row, row, x, slopes[i], private.stepsizes[0], scale)
            private.log[cursor[LOGGED], 1] = step
        restore_picks(layout, cursor[WORKER], cursor[DRAW], key, picks, shard, count)
        end_job(private, min(n_entries * width, x.size), cursor[LOGGED] == 0)


def count_scratch(layout: np.ndarray) -> int:
    """Return the number of floats that a thread needs for the slopes of its largest batch."""
    largest = np.diff(layout[HEAD : HEAD + layout[N_SHARDS] + 1]).max()
    return _N_AUXILIARY + int(min(layout[BATCH] or largest, largest) * layout[N_OUTPUTS])
