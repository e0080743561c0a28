# mypy: allow-untyped-defs
"""Features that list their samples instead of copying them.

A comparison draws dozens of partitions, and copying a large dataset can cost more than a short run.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy as np
from scipy import sparse

from asgrad.kernels import noinline
from asgrad.problems.base import Packed

_MIN_ENTRIES = 1_000_000  # less data is copied quickly


@dataclass(frozen=True, eq=False)
class SampleStore:
    """All samples of a problem, numbered consecutively through the `blocks` of features."""

    blocks: list[sparse.csr_matrix]
    pack: Callable[[np.dtype], Packed]
    """Returns the packed data of a problem with all these samples, as one copy per dtype."""

    @cached_property
    def lengths(self) -> np.ndarray:
        """The number of stored features of each sample."""
        return np.concatenate([np.diff(block.indptr) for block in self.blocks])

    def list_blocks(self) -> list[SharedRows]:
        """Return the rows that stand for each block."""
        ends = np.cumsum([block.shape[0] for block in self.blocks])
        return [SharedRows(self, part) for part in np.split(np.arange(ends[-1]), ends[:-1])]


@dataclass(frozen=True, eq=False)
class SharedRows:
    """The samples at `positions` in a `store`, with the members of a CSR matrix that draws use."""

    store: SampleStore
    positions: np.ndarray

    has_canonical_format = True  # see `should_share`

    def __getitem__(self, rows: np.ndarray | slice) -> SharedRows:
        return SharedRows(self.store, self.positions[rows])

    @property
    def shape(self) -> tuple[int, int]:
        return self.positions.size, self.store.blocks[0].shape[1]

    @property
    def indptr(self) -> np.ndarray:
        return np.append(0, np.cumsum(self.store.lengths[self.positions], dtype=np.int64))

    @cached_property
    def nnz(self) -> int:
        return int(self.indptr[-1])

    def tocsr(self) -> sparse.csr_matrix:
        entries = np.empty(self.nnz, self.store.blocks[0].dtype)
        columns = write_entries(self, entries)
        return sparse.csr_matrix((entries, columns, self.indptr), self.shape)


def should_share(blocks: Sequence[Any], n_entries: int) -> bool:
    """Return True if `SharedRows` can replace `blocks`, and copying `n_entries` would be slow.

    The dtype and the format of a matrix affect rounding, so they must not depend on the draw.
    """
    return n_entries >= _MIN_ENTRIES and all(
        isinstance(block, sparse.csr_matrix)
        and block.dtype == blocks[0].dtype
        and block.has_canonical_format
        for block in blocks
    )


def stack_rows(blocks: Sequence[Any]) -> Any:
    """Return the rows of all `blocks`, which are either sparse matrices or `SharedRows`."""
    if isinstance(blocks[0], SharedRows):
        return SharedRows(blocks[0].store, np.concatenate([block.positions for block in blocks]))
    return sparse.vstack(blocks, "csr")


def write_entries(rows: SharedRows | sparse.csr_matrix, out: np.ndarray) -> np.ndarray:
    """Write the stored features of `rows` to `out`, and return their columns as int32."""
    if not isinstance(rows, SharedRows):
        out[:] = rows.data
        return np.array(rows.indices, np.int32)
    columns = np.empty(rows.nnz, np.int32)
    target = out, columns, rows.indptr
    first = 0
    for block in rows.store.blocks:
        _copy_rows(block.data, block.indices, block.indptr, rows.positions - first, *target)
        first += block.shape[0]
    return columns


@noinline
def _copy_rows(entries, columns, bounds, rows, out_entries, out_columns, out_bounds):
    """Copy rows[r] of one CSR matrix to row r of another. Skip the `rows` that are out of range."""
    for r in range(rows.size):
        if 0 <= rows[r] < bounds.size - 1:
            first = bounds[rows[r]]
            at = out_bounds[r]
            for p in range(out_bounds[r + 1] - at):
                out_entries[at + p] = entries[first + p]
                out_columns[at + p] = columns[first + p]
