# mypy: allow-untyped-defs
"""Sparse gradient kernels for linear models, restricted to the columns present in a batch."""

from __future__ import annotations

from asgrad.kernels import inlined, jitable
from asgrad.kernels.vectors import exp_nonpositive, flattened, prefetch_once
from asgrad.problems.kernel_signatures import PICKS_OFFSET
from asgrad.problems.linear.kernels import (
    GRADIENT,
    LOGISTIC,
    accumulate_gradient,
    compute_scores,
    logistic_slope,
    softmax_slopes,
)
from asgrad.problems.sampling import (
    FEATURES,
    HEAD,
    LOSS,
    N_FEATURES,
    N_OUTPUTS,
    N_SHARDS,
    N_STORED,
    cached_row,
    prefetch_rows,
    restore_picks,
    sample_batch,
)


@inlined
def sparse_gradient(values, indices, layout, x, worker, draw, key, touched, out, scratch):
    """Compute `linear.gradient` sparsely, for a batch size of 1 and no regularizer.

    The result is bit-identical. Coordinate indices[touched[0] + i] · K + k has the value out[i · K
    + k], for i < touched[1] and k < K = touched[2].
    """
    n_shards, n_outputs = layout[N_SHARDS], layout[N_OUTPUTS]
    starts = layout[HEAD + n_shards + 2 :]
    targets = values[FEATURES + layout[N_STORED] :]
    row_cache, picks = touched[4:PICKS_OFFSET], touched[3:4]  # `picks` is the one-element batch [0]
    prefetch_rows(values, indices, layout, starts, worker, draw, key, row_cache)
    row = cached_row(layout, worker, draw, key, row_cache)
    begin, end = starts[row], starts[row + 1]
    touched[0], touched[1], touched[2] = begin, end - begin, n_outputs
    if n_outputs == 1:
        columns = indices[begin:end]
        entries = values[FEATURES + begin : FEATURES + end]
        _single_output_gradient(columns, entries, flattened(x), targets[row], layout[LOSS], out)
        return
    z, aux = scratch[:n_outputs].reshape(1, n_outputs), scratch[n_outputs : n_outputs + 2]
    table, unused = x.reshape(layout[N_FEATURES], n_outputs), out.reshape(1, out.size)
    compute_scores(values, indices, starts, table, row, picks, 0, 1, z)
    softmax_slopes(targets, row, picks, 0, 1, 1.0, z, unused, GRADIENT, aux)
    for i in range(end - begin):
        for k in range(n_outputs):
            out[i * n_outputs + k] = values[FEATURES + begin + i] * z[0, k]


@inlined
def _single_output_gradient(columns, entries, x, y, loss, out):
    """Compute `sparse_gradient` for a single output (logistic or least-squares loss)."""
    z = x.dtype.type(0)
    for i in range(columns.size):
        z += entries[i] * x[columns[i]]
    if loss == LOGISTIC:
        t = y * z
        slope = x.dtype.type(logistic_slope(y, t, exp_nonpositive(-abs(t)), 1.0))
    else:
        slope = x.dtype.type(z - y)
    for i in range(entries.size):
        out[i] = entries[i] * slope


@inlined
def sparse_batch(values, indices, layout, x, worker, draw, key, touched, out, scratch):
    """Compute the sparse gradient of a minibatch, in the format of `sparse_gradient`.

    Each column present in the batch is listed once, unless its sums are 0. The sums are accumulated
    at the end of `scratch`, in the same order as in `linear.gradient`. The list of columns is
    written at the end of `touched`.
    """
    n_features, n_outputs = layout[N_FEATURES], layout[N_OUTPUTS]
    picks, rest = touched[PICKS_OFFSET:], scratch.size - n_sums(x.size)
    shard, count = sample_batch(layout, worker, draw, key, picks)
    starts = layout[HEAD + layout[N_SHARDS] + 2 + layout[HEAD + shard] :]
    rows, sums = picks[:count], scratch[rest : rest + x.size]
    listed = touched[touched.size - n_features :]
    for row in rows:  # the rows are scattered in memory, so prefetch all of them first
        if starts[row + 1] > starts[row]:
            prefetch_once(indices, starts[row], starts[row + 1])
            prefetch_once(values, FEATURES + starts[row], FEATURES + starts[row + 1])
    if n_outputs == 1:  # a constant 1 lets LLVM remove the innermost loops
        _clear_sums(indices, starts, rows, sums, 1)
    else:
        _clear_sums(indices, starts, rows, sums, n_outputs)
    table, spread = x.reshape(n_features, n_outputs), sums.reshape(n_features, n_outputs)
    data, scale = (values, indices, layout), 1.0 / count
    accumulate_gradient(
        data, table, shard, picks, count, scale, spread, spread, GRADIENT, scratch[:rest]
    )
    if n_outputs == 1:
        n_listed = _gather_nonzero(indices, starts, rows, sums, 1, listed, out)
    else:
        n_listed = _gather_nonzero(indices, starts, rows, sums, n_outputs, listed, out)
    restore_picks(layout, worker, draw, key, picks, shard, count)
    touched[0], touched[1], touched[2] = listed.size - touched.size, n_listed, n_outputs


@inlined
def _clear_sums(indices, starts, rows, sums, n_outputs):
    """Zero the sums of the columns present in `rows`."""
    for row in rows:
        for p in range(starts[row], starts[row + 1]):
            for k in range(n_outputs):
                sums[indices[p] * n_outputs + k] = 0


@inlined
def _gather_nonzero(indices, starts, rows, sums, n_outputs, listed, out):
    """Move nonzero sums to `out` and their column indices to `listed`; return the column count."""
    n_listed = 0
    for row in rows:
        for p in range(starts[row], starts[row + 1]):
            at, is_new = indices[p] * n_outputs, False
            for k in range(n_outputs):
                is_new |= sums[at + k] != 0
            if is_new:
                for k in range(n_outputs):
                    out[n_listed * n_outputs + k], sums[at + k] = sums[at + k], 0
                listed[n_listed] = indices[p]
                n_listed += 1
    return n_listed


@jitable
def n_sums(dim):
    """Return the scratch entries that `sparse_batch` needs for a gradient of dimension `dim`.

    The number is even, so that float32 entries fill a multiple of 8 bytes.
    """
    return dim + dim % 2
