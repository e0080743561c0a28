# mypy: allow-untyped-defs
"""The product of a tile of samples with the weights of many models, skipping zero features.

The weights are stored as *panels* of 32 contiguous columns, whose sums fit into registers. The
samples' entries are listed by *bands* of features, whose rows of a panel fit into the L1 cache.
Every column has its own sum, in the order of the features, so no model affects another's result.
"""

from __future__ import annotations

import numpy as np

from asgrad.kernels import inlined, noinline
from asgrad.kernels.simd import SIMD_WIDTH, add_product, load, store
from asgrad.kernels.vectors import aligned_zeros, set_zero

PANEL = 4 * SIMD_WIDTH
BAND = 96


def to_panels(weights: np.ndarray, size: int = PANEL) -> np.ndarray:
    """Return a matrix as an array of shape (n_panels, n_features, size), padded with zeros."""
    n_features, width = weights.shape
    panels = aligned_zeros((-(-width // size), n_features, size), weights.dtype)
    for k, panel in enumerate(panels):
        columns = weights[:, k * size : (k + 1) * size]
        panel[:, : columns.shape[1]] = columns
    return panels


def allocate_bands(
    n_rows: int, n_features: int, dtype: np.dtype
) -> tuple[np.ndarray, tuple[np.ndarray, ...]]:
    """Return the arguments `panel` and `bands` of `multiply_panels` for up to `n_rows` samples."""
    factors = np.empty(n_rows * n_features, dtype)
    features = np.empty(n_rows * n_features, np.int8)
    bounds = np.empty((-(-n_features // BAND), n_rows + 1), np.int64)
    return aligned_zeros((n_rows, PANEL), dtype), (factors, features, bounds)


@inlined
def add_combination(sums, row, factors, indices, begin, end, panel):
    """Add Σ factors[p] · panel[indices[p]] over begin <= p < end to sums[row]."""
    at = row * PANEL
    sum0 = load(sums, at)
    sum1 = load(sums, at + SIMD_WIDTH)
    sum2 = load(sums, at + 2 * SIMD_WIDTH)
    sum3 = load(sums, at + 3 * SIMD_WIDTH)
    for p in range(begin, end):
        source = indices[p] * PANEL
        sum0 = add_product(sum0, factors[p], load(panel, source))
        sum1 = add_product(sum1, factors[p], load(panel, source + SIMD_WIDTH))
        sum2 = add_product(sum2, factors[p], load(panel, source + 2 * SIMD_WIDTH))
        sum3 = add_product(sum3, factors[p], load(panel, source + 3 * SIMD_WIDTH))
    store(sums, at, sum0)
    store(sums, at + SIMD_WIDTH, sum1)
    store(sums, at + 2 * SIMD_WIDTH, sum2)
    store(sums, at + 3 * SIMD_WIDTH, sum3)


@noinline
def multiply_panels(bands, panels, z, panel):
    """Set z to the product of the samples in `bands` with `panels`; `panel` is scratch.

    `bands` holds the values of the entries, their features counted from the start of the band, and
    bounds: sample r has the entries bounds[b, r] to bounds[b, r + 1] in band b.
    """
    factors, features, bounds = bands
    for k in range(len(panels)):
        set_zero(panel)
        for band in range(len(bounds)):
            weights = panels[k][band * BAND :]
            ends = bounds[band]
            for r in range(len(z)):
                add_combination(panel, r, factors, features, ends[r], ends[r + 1], weights)
        for r in range(len(z)):
            for j in range(min(PANEL, z.shape[1] - k * PANEL)):
                z[r, k * PANEL + j] = panel[r, j]
