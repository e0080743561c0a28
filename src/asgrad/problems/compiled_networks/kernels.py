# mypy: allow-untyped-defs
"""The gradient and evaluation kernels of the compiled networks, and the packing of their rows."""

from __future__ import annotations

import numpy as np

from asgrad.kernels import inlined, noinline
from asgrad.kernels.vectors import flattened
from asgrad.problems.compiled_networks.layers import (
    ADD_GRADIENT,
    NO_GRADIENT,
    SET_GRADIENT,
    process_samples,
    row_size,
)
from asgrad.problems.fingerprint import stored_as
from asgrad.problems.kernel_signatures import N_METRICS
from asgrad.problems.sampling import HEAD, N_SHARDS, restore_picks, sample_batch


@inlined
@stored_as("asgrad.problems.perceptron._gradient")
def gradient(values, indices, layout, x, worker, draw, key, out, scratch, picks):
    """Write a stochastic gradient of f_worker at each column of `x` into `out`, one at a time."""
    dim, n_lanes = x.shape
    data = values, indices, layout
    shard, count = sample_batch(layout, worker, draw, key, picks)
    for lane in range(n_lanes):
        model, g, rest = scratch[:dim], scratch[dim : 2 * dim], scratch[2 * dim :]
        if n_lanes == 1:  # other threads may be reading x, so never write to it
            model, g, rest = flattened(x), flattened(out), scratch
        else:
            for i in range(dim):
                model[i] = x[i, lane]
        scale = 1.0 / count
        process_samples(data, model, shard, picks, count, scale, g, rest, SET_GRADIENT)
        if n_lanes > 1:
            for i in range(dim):
                out[i, lane] = g[i]
    restore_picks(layout, worker, draw, key, picks, shard, count)


@inlined
@stored_as("asgrad.problems.perceptron._evaluate")
def evaluate(values, indices, layout, x, metrics, out, scratch, picks):
    """Write f, ‖∇f‖², accuracy and test loss of each column of `x` to `metrics`, ∇f to `out`."""
    (dim, n_lanes), n_shards = x.shape, layout[N_SHARDS]
    bounds = layout[HEAD : HEAD + n_shards + 2]
    n_test = bounds[n_shards + 1] - bounds[n_shards]
    data = values, indices, layout
    for lane in range(n_lanes):
        step = row_size(dim)  # keeps the three parts aligned
        model, g, rest = scratch[:dim], scratch[step : step + dim], scratch[2 * step :]
        for i in range(dim):
            model[i], g[i] = x[i, lane], 0
        loss, n_correct, norm = 0.0, 0, 0.0
        for shard in range(n_shards):
            size = bounds[shard + 1] - bounds[shard]
            scale = 1.0 / (n_shards * size)
            if metrics.shape[0] > N_METRICS:
                metrics[N_METRICS + shard, lane] = n_correct
            totals = process_samples(data, model, shard, picks, size, scale, g, rest, ADD_GRADIENT)
            loss, n_correct = loss + totals[0], n_correct + totals[1]
        for i in range(dim):
            out[i, lane] = g[i]
            norm += np.float64(g[i]) ** 2
        metrics[0, lane], metrics[1, lane] = loss, norm
        metrics[2, lane], metrics[3, lane] = n_correct / bounds[n_shards], np.nan
        if n_test > 0:  # the accuracy is then measured on the test set
            scale = 1.0 / n_test
            totals = process_samples(
                data, model, n_shards, picks, n_test, scale, g, rest, NO_GRADIENT
            )
            metrics[2, lane], metrics[3, lane] = totals[1] * scale, totals[0]


@noinline
def write_dense(entries, columns, bounds, row, out):
    """Write a CSR matrix to `out` without SciPy's temporary copies. `row` holds zeros."""
    for r in range(len(out)):
        for p in range(bounds[r], bounds[r + 1]):
            row[columns[p]] += entries[p]
        for i in range(row.size):
            out[r, i] = row[i]
            row[i] = 0
