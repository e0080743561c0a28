# mypy: allow-untyped-defs
"""The format in which runs hold the dense data of a linear model. It is never stored.

`values` holds λ and, from `TABLE` on, the features and the target of each sample. `indices` lists
the samples of the shards and the test set, so all draws can share `values`. `layout` has −1 as its
number of stored features, and ends with three fields instead of row pointers.

A product with zero changes no sum, since no sum is −0, unless the other factor is not finite. To
skip the same terms as `kernels` then, the table has +0 for an absent entry and −0 for a stored
zero.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from typing import Any

import numpy as np
from numpy.typing import DTypeLike
from scipy import sparse

from asgrad.kernels import noinline
from asgrad.kernels.row_products import SLACK
from asgrad.kernels.target import target_processor
from asgrad.kernels.vectors import aligned_zeros
from asgrad.problems.base import Packed
from asgrad.problems.sampling import FEATURES, N_FEATURES, N_STORED, REGULARIZATION, REGULARIZER
from asgrad.problems.shared_rows import SharedRows

TABLE = 16  # a cache line of float32
TAIL = -3
HAS_ZEROS, OVERFLOWS, ROW_SIZE = range(TAIL, 0)
_MIN_ENTRIES = 50_000  # less data does not repay a second set of kernels
_SMALL_BATCH, _FEW_FEATURES = 8, 16


def benefits_from_table(blocks: Sequence[Any], n_samples: int, batch: int) -> bool:
    """Return True for enough samples with few zeros, whose entries are sorted and distinct."""
    n_features = blocks[0].shape[1]
    if n_samples * n_features < _MIN_ENTRIES or not _has_masked_loads():
        return False
    if batch < _SMALL_BATCH and n_features < _FEW_FEATURES:  # setting up the tiles would dominate
        return False
    density = 0.95 if batch < _SMALL_BATCH else 0.8  # below which skipping zeros can be faster
    return all(
        (isinstance(rows, SharedRows) or (sparse.isspmatrix_csr(rows) and rows.dtype == float))
        and rows.shape[1] == n_features
        and rows.nnz >= density * rows.shape[0] * n_features
        and rows.has_canonical_format
        for rows in blocks
    )


@cache
def _has_masked_loads() -> bool:
    return "+avx2" in target_processor()[1]


def is_table(layout: np.ndarray) -> bool:
    """Return True if the packed data of a built-in linear model has this format."""
    return bool(layout[N_STORED] < 0)


def pack_table(
    blocks: Sequence[Any], targets: np.ndarray, regularization: float, dtype: DTypeLike
) -> tuple[np.ndarray, np.ndarray]:
    """Return `values` for the rows of some CSR matrices, and the tail of the layout."""
    n_features = blocks[0].shape[1]
    row_size = n_features + 1 if n_features < 8 * TABLE else (n_features // TABLE + 1) * TABLE
    values = aligned_zeros(TABLE + targets.size * row_size + SLACK, dtype)
    values[REGULARIZATION] = regularization
    table, overflows = values[TABLE:-SLACK].reshape(-1, row_size), False
    table[:, n_features] = targets
    for rows in blocks:
        overflows |= _write_rows(rows.data, rows.indices, rows.indptr, table[: rows.shape[0]])
        table = table[rows.shape[0] :]
    has_zeros = sum(rows.nnz for rows in blocks) < targets.size * n_features
    return values, np.array([has_zeros, overflows, row_size])


@noinline
def _write_rows(entries, columns, bounds, out):
    """Write sparse rows to `out`, and return True if a value is not finite in its dtype."""
    overflows = False
    for r in range(len(out)):
        for p in range(bounds[r], bounds[r + 1]):
            value = out.dtype.type(entries[p])
            out[r, columns[p]] = value if value != 0 else -0.0
            overflows |= value - value != 0
    return overflows


def to_sparse(packed: Packed) -> Packed:
    """Return a table in the format of `LinearModel.pack`. Stored zeros lose their signs."""
    values, samples, layout = packed
    table = values[TABLE:-SLACK].reshape(-1, layout[ROW_SIZE])[samples]
    features, targets = table[:, : layout[N_FEATURES]], table[:, layout[N_FEATURES]]
    is_stored = (features != 0) | np.signbit(features)
    layout = np.concatenate([layout[:TAIL], [0], np.cumsum(is_stored.sum(axis=1))])
    layout[N_STORED] = layout[-1]
    center = values[1 : 1 + (layout[REGULARIZER] > 1)]
    values = np.concatenate([values[:FEATURES], features[is_stored] + 0, targets, center])
    return Packed(values, is_stored.nonzero()[1].astype(np.int32), layout)
