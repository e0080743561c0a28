# mypy: allow-untyped-defs
"""Cache-blocked evaluation of many linear models, bit-identical to `linear.evaluate`.

The entries of each tile of samples are listed by band and by feature; see `panels`. Both A x and
Aᵀ z then keep their sums in registers, whereas `linear.evaluate` stores every partial sum of Aᵀ z.
The terms keep their order.
"""

from __future__ import annotations

import numpy as np
from scipy import sparse

from asgrad.kernels import noinline
from asgrad.kernels.vectors import aligned_zeros
from asgrad.problems.linear import kernels as linear
from asgrad.problems.linear.kernels import _TILE
from asgrad.problems.linear.panels import (
    BAND,
    PANEL,
    add_combination,
    allocate_bands,
    multiply_panels,
    to_panels,
)
from asgrad.problems.sampling import FEATURES, HEAD, LOSS, N_FEATURES, N_SHARDS, N_STORED

_LIST = _TILE + 8  # space for the entries of a feature; a power of two would alias in the cache
_MIN_ENTRIES = 1_000_000  # less data does not repay the compilation
_MIN_DENSITY = 0.125
N_COLUMNS = 8 * PANEL
"""The number of columns at which listing the entries no longer costs much."""


def benefits_from_blocking(rows: sparse.csr_matrix) -> bool:
    """Return True for large, fairly dense data with many features and no duplicate entries."""
    n_rows, n_features = rows.shape
    has_enough = rows.nnz >= max(_MIN_ENTRIES, _MIN_DENSITY * n_rows * n_features)
    return bool(n_features > 2 * BAND and has_enough and rows.has_canonical_format)


@noinline
def _list_by_band(entries, indices, starts, bands, cursors):
    """Fill `bands` with the sorted sparse rows between `starts`."""
    factors, features, bounds = bands
    n_rows = starts.size - 1
    for r in range(n_rows):
        cursors[r] = starts[r]
    at = 0
    for band in range(len(bounds)):
        bounds[band, 0] = at
        for r in range(n_rows):
            p = cursors[r]
            end = starts[r + 1]
            while p < end and indices[p] < (band + 1) * BAND:
                factors[at] = entries[p]
                features[at] = indices[p] - band * BAND
                at += 1
                p += 1
            cursors[r] = p
            bounds[band, r + 1] = at


@noinline
def _list_by_feature(entries, indices, starts, lists):
    """Transpose the rows between `starts`: list the values and row numbers of each feature."""
    factors, rows, ends = lists
    for feature in range(ends.size):
        ends[feature] = feature * _LIST
    for r in range(starts.size - 1):
        for p in range(starts[r], starts[r + 1]):
            feature = indices[p]
            at = ends[feature]
            factors[at] = entries[p]
            rows[at] = r
            ends[feature] = at + 1


@noinline
def _add_transposed_product(lists, z, sums, panel):
    """Add Aᵀ z to the panels `sums`, where `lists` holds A by feature."""
    factors, rows, ends = lists
    for k in range(len(sums)):
        for r in range(len(z)):
            for j in range(min(PANEL, z.shape[1] - k * PANEL)):
                panel[r, j] = z[r, k * PANEL + j]
        for feature in range(ends.size):
            add_combination(sums[k], feature, factors, rows, feature * _LIST, ends[feature], panel)


@noinline
def _add_shards(data, width, models, metrics, sums, scratch, picks, buffers):
    """Add the losses of all samples to `metrics`, and their gradients to the panels `sums`."""
    values, indices, layout = data
    panel, bands, cursors, lists = buffers
    n_shards = layout[N_SHARDS]
    entries = values[FEATURES:]
    targets = entries[layout[N_STORED] :]
    z, work = linear._divide_scratch(scratch, width, metrics.shape[1])
    has_test = layout[HEAD + n_shards + 1] > layout[HEAD + n_shards]
    for shard in range(n_shards + has_test):
        size, scale, mode = linear._begin_shard(layout, shard, metrics)
        first = layout[HEAD + shard]
        for begin in range(0, size, _TILE):
            end = min(begin + _TILE, size)
            starts = layout[HEAD + n_shards + 2 + first :][begin : end + 1]
            _list_by_band(entries, indices, starts, bands, cursors)
            multiply_panels(bands, models, z[: end - begin], panel)
            tile = targets, first, picks, begin, end
            linear._apply_loss(layout[LOSS], tile, scale, z, metrics, mode, work)
            if mode != linear.TEST:
                _list_by_feature(entries, indices, starts, lists)
                _add_transposed_product(lists, z[: end - begin], sums, panel)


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
    """Write the same metrics and ∇f as `linear.evaluate`."""
    n_features = int(layout[N_FEATURES])
    width = x.size // n_features
    if width <= 2 * PANEL:
        linear.evaluate(values, indices, layout, x, metrics, out, scratch, picks)
        return
    models = to_panels(x.reshape(n_features, width))
    sums = aligned_zeros(models.shape, x.dtype)
    panel, bands = allocate_bands(_TILE, n_features, x.dtype)
    lists = (
        np.empty(n_features * _LIST, x.dtype),
        np.empty(n_features * _LIST, np.int8),
        np.empty(n_features, np.int64),
    )
    metrics[:] = 0
    buffers = panel, bands, np.empty(_TILE, np.int64), lists
    _add_shards((values, indices, layout), width, models, metrics, sums, scratch, picks, buffers)
    out[:] = np.hstack(list(sums))[:, :width].reshape(out.shape)
    linear._finish_evaluation(values, layout, x, metrics, out)
