# mypy: allow-untyped-defs
"""The kernels of linear models for the format of `dense_table`, with the bits of `kernels`."""

from __future__ import annotations

import numpy as np

from asgrad.kernels import inlined, noinline
from asgrad.kernels.row_products import AHEAD, add_transposed_rows, allocate_rows, multiply_rows
from asgrad.kernels.simd import (
    SIMD_WIDTH,
    add,
    divide,
    load,
    multiply,
    select_greater,
    store,
    to_float64,
    zero_vector,
)
from asgrad.kernels.simd_elements import absolute
from asgrad.kernels.vectors import aligned_zeros, exp_nonpositive, flattened, prefetch, set_zero
from asgrad.problems.linear import kernels as linear
from asgrad.problems.linear.dense_table import HAS_ZEROS, ROW_SIZE, TABLE
from asgrad.problems.linear.kernels import _TILE, GRADIENT, LOGISTIC, TEST
from asgrad.problems.sampling import (
    HEAD,
    LOSS,
    N_FEATURES,
    N_OUTPUTS,
    N_SHARDS,
    REGULARIZATION,
    restore_picks,
    sample_batch,
)


@inlined
def _is_finite(flat, begin, end, step):
    count = 0
    for i in range(begin, end, step):
        count |= flat[i] - flat[i] != 0
    return count == 0


@inlined
def _add_stored(total, entry, factor):
    return total + entry * factor if entry != 0 or np.signbit(entry) else total


@noinline
def _repair_scores(values, rows, n_rows, x, z):
    """Compute the scores that are NaN again, without the absent entries."""
    for r in range(n_rows):
        for w in range(z.shape[1]):
            if z[r, w] != z[r, w]:
                z[r, w] = j = 0
                while j < len(x) and z[r, w] == z[r, w]:
                    z[r, w] = _add_stored(z[r, w], values[rows[r] + j], x[j, w])
                    j += 1


@noinline
def _add_diverged(values, rows, n_rows, z, out):
    """Add Aᵀ z without the absent entries for the columns that are not finite, and zero them."""
    for w in range(z.shape[1]):
        if not _is_finite(flattened(z), w, n_rows * z.shape[1], z.shape[1]):
            for j in range(len(out)):
                r = 0
                while r < n_rows and out[j, w] == out[j, w]:
                    out[j, w] = _add_stored(out[j, w], values[rows[r] + j], z[r, w])
                    r += 1
            for r in range(n_rows):
                z[r, w] = 0


@inlined
def _logistic_slopes(targets, rows, n_rows, scale, z, labels):
    """Compute the slopes of `linear._logistic` for few columns, with vectors that span samples."""
    width = z.shape[1]
    for r in range(n_rows):
        store(labels, r * width, add(zero_vector(labels), np.float64(targets[rows[r]])))
    for i in range(0, n_rows * width, SIMD_WIDTH):
        y, score = load(labels, i), to_float64(load(z, i))
        e = exp_nonpositive(multiply(-1.0, absolute(score)))
        share = divide(select_greater(multiply(y, score), 0.0, e, 1.0), add(1.0, e))
        store(z, i, multiply(multiply(y, -scale), share))


@noinline
def _accumulate(data, x, shard, picks, count, scale, out, metrics, mode, scratch):
    """Compute `linear.accumulate_gradient`."""
    values, indices, layout = data
    n_features, width = x.shape
    z, work = linear._divide_scratch(scratch, width, width // layout[N_OUTPUTS])
    # Fewer long rows stay in the cache for the second product. Only the loss depends on the tiles.
    step = 16 if mode == GRADIENT and width <= 8 and n_features > 128 * width else _TILE
    samples, row_size, rows = indices[layout[HEAD + shard] :], layout[ROW_SIZE], allocate_rows()
    # A finite model needs no repair, which is quicker to check if it is smaller than the scores.
    is_safe = not layout[HAS_ZEROS] or (count > len(x) and _is_finite(flattened(x), 0, x.size, 1))
    for begin in range(0, count, step):
        n_rows = min(step, count - begin)
        n_known = min(n_rows + AHEAD, count - begin)
        for r in range(n_known):
            rows[r] = TABLE + samples[picks[begin + r]] * row_size
            prefetch(values, rows[r] + n_features)  # the target
        last = rows[n_known - 1]
        for r in range(n_known, n_rows + AHEAD):
            rows[r] = last
        multiply_rows(values, rows, n_rows, x, z)
        if not (is_safe or _is_finite(flattened(z), 0, n_rows * width, 1)):
            _repair_scores(values, rows, n_rows, x, z)
        if mode == GRADIENT and layout[LOSS] == LOGISTIC and width <= SIMD_WIDTH:
            _logistic_slopes(values[n_features:], rows, n_rows, scale, z, work[1])
        else:
            tile = values, n_features, rows, 0, n_rows
            linear._apply_loss(layout[LOSS], tile, scale, z, metrics, mode, work)
        if mode != TEST:
            if layout[HAS_ZEROS] and not _is_finite(flattened(z), 0, n_rows * width, 1):
                _add_diverged(values, rows, n_rows, z, out)
            add_transposed_rows(values, rows, n_rows, z, out)


@inlined
def gradient(values, indices, layout, x, worker, draw, key, out, scratch, picks):
    """Compute `linear.gradient`."""
    shape = layout[N_FEATURES], layout[N_OUTPUTS] * x.shape[1]
    data, table, sums = (values, indices, layout), x.reshape(shape), out.reshape(shape)
    set_zero(out)
    shard, count = sample_batch(layout, worker, draw, key, picks)
    _accumulate(data, table, shard, picks, count, 1.0 / count, sums, out, GRADIENT, scratch)
    restore_picks(layout, worker, draw, key, picks, shard, count)
    if values[REGULARIZATION] > 0:
        linear._regularize(values, layout, x, out, out, False)


@inlined
def _evaluate(values, indices, layout, x, metrics, out, scratch, picks):
    n_shards, shape = layout[N_SHARDS], (layout[N_FEATURES], layout[N_OUTPUTS] * x.shape[1])
    data, table, sums = (values, indices, layout), x.reshape(shape), out.reshape(shape)
    set_zero(out)
    set_zero(metrics)
    for shard in range(n_shards + (layout[HEAD + n_shards + 1] > layout[HEAD + n_shards])):
        size, scale, mode = linear._begin_shard(layout, shard, metrics)
        _accumulate(data, table, shard, picks, size, scale, sums, metrics, mode, scratch)
    linear._finish_evaluation(values, layout, x, metrics, out)


def evaluate(
    values: np.ndarray,
    indices: np.ndarray,
    layout: np.ndarray,
    x: np.ndarray,
    metrics: np.ndarray,
    out: np.ndarray,
    scratch: np.ndarray,
    picks: np.ndarray,
) -> None:
    """Compute `linear.evaluate`, in parts of about 100 columns, whose scores stay in the cache."""
    step = SIMD_WIDTH * max(1, 12 // int(layout[N_OUTPUTS]))
    if x.shape[1] <= step:
        _evaluate(values, indices, layout, x, metrics, out, scratch, picks)
        return
    for first in range(0, x.shape[1], step):
        part = np.s_[:, first : first + step]
        models, sums = (aligned_zeros(x[part].shape, x.dtype) for _ in range(2))
        measured = np.empty(metrics[part].shape)
        models[:] = x[part]
        _evaluate(values, indices, layout, models, measured, sums, scratch, picks)
        metrics[part], out[part] = measured, sums
