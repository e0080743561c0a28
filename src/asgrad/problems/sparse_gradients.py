"""Gradients of linear models only where they are not zero: in the columns that their rows hold."""

from __future__ import annotations

from asgrad.kernels import inlined, jitable
from asgrad.kernels.vectors import exp_nonpositive, flattened, prefetch_once
from asgrad.problems.base import N_TOLD
from asgrad.problems.linear import (
    GRADIENT,
    LOGISTIC,
    logistic_slope,
    pass_rows,
    softmax_slopes,
    take_scores,
)
from asgrad.problems.sampling import (
    FEATURES,
    HEAD,
    LOSS,
    N_FEATURES,
    N_OUTPUTS,
    N_SHARDS,
    N_STORED,
    fetch_ahead,
    put_back,
    row_of,
    take_rows,
)


@inlined
def sparse_gradient(values, indices, layout, x, worker, draw, key, touched, out, scratch):
    """What `linear.gradient` computes for a batch of one without a regulariser.

    With the same bits. `touched` says where: coordinate indices[touched[0] + i] · K + k has the
    number out[i · K + k], for i < touched[1] and k < K = touched[2].
    """
    n_shards, n_outputs = layout[N_SHARDS], layout[N_OUTPUTS]
    starts = layout[HEAD + n_shards + 2 :]
    targets = values[FEATURES + layout[N_STORED] :]
    known, picks = touched[4:N_TOLD], touched[3:4]  # the only row of a batch: number 0
    fetch_ahead(values, indices, layout, starts, worker, draw, key, known)
    row = row_of(layout, worker, draw, key, known)
    begin, end = starts[row], starts[row + 1]
    touched[0], touched[1], touched[2] = begin, end - begin, n_outputs
    if n_outputs == 1:
        columns = indices[begin:end]
        entries = values[FEATURES + begin : FEATURES + end]
        _sparse_of_one(columns, entries, flattened(x), targets[row], layout[LOSS], out)
        return
    z, aux = scratch[:n_outputs].reshape(1, n_outputs), scratch[n_outputs : n_outputs + 2]
    table, unused = x.reshape(layout[N_FEATURES], n_outputs), out.reshape(1, out.size)
    take_scores(values, indices, starts, table, row, picks, 0, 1, z)
    softmax_slopes(targets, row, picks, 0, 1, 1.0, z, unused, GRADIENT, aux)
    for i in range(end - begin):
        for k in range(n_outputs):
            out[i * n_outputs + k] = values[FEATURES + begin + i] * z[0, k]


@inlined
def _sparse_of_one(columns, entries, x, y, loss, out):
    """Compute `sparse_gradient` for one output, which is logistic or least squares."""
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
    """The same of a batch: each column that its rows hold is listed once, unless its sums are 0.

    They are added up as `linear.gradient` does, in the end of `scratch`; the list is in that of
    `touched`.
    """
    n_features, n_outputs = layout[N_FEATURES], layout[N_OUTPUTS]
    picks, rest = touched[N_TOLD:], scratch.size - n_sums(x.size)
    shard, count = take_rows(layout, worker, draw, key, picks)
    starts = layout[HEAD + layout[N_SHARDS] + 2 + layout[HEAD + shard] :]
    rows, sums = picks[:count], scratch[rest : rest + x.size]
    listed = touched[touched.size - n_features :]
    for row in rows:  # they lie anywhere: all are on their way at once
        if starts[row + 1] > starts[row]:
            prefetch_once(indices, starts[row], starts[row + 1])
            prefetch_once(values, FEATURES + starts[row], FEATURES + starts[row + 1])
    if n_outputs == 1:  # for which LLVM leaves out the innermost loops
        _clear(indices, starts, rows, sums, 1)
    else:
        _clear(indices, starts, rows, sums, n_outputs)
    table, spread = x.reshape(n_features, n_outputs), sums.reshape(n_features, n_outputs)
    data, scale = (values, indices, layout), 1.0 / count
    pass_rows(data, table, shard, picks, count, scale, spread, spread, GRADIENT, scratch[:rest])
    if n_outputs == 1:
        n_listed = _list(indices, starts, rows, sums, 1, listed, out)
    else:
        n_listed = _list(indices, starts, rows, sums, n_outputs, listed, out)
    put_back(layout, worker, draw, key, picks, shard, count)
    touched[0], touched[1], touched[2] = listed.size - touched.size, n_listed, n_outputs


@inlined
def _clear(indices, starts, rows, sums, n_outputs):
    """Set the sums of the columns that some rows hold to 0."""
    for row in rows:
        for p in range(starts[row], starts[row + 1]):
            for k in range(n_outputs):
                sums[indices[p] * n_outputs + k] = 0


@inlined
def _list(indices, starts, rows, sums, n_outputs, listed, out):
    """Move those sums to `out`, one column after the other; return how many are `listed`."""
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
    """Return how many floats `sparse_batch` needs for its sums: whole float64, as all the rest."""
    return dim + dim % 2
