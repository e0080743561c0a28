# mypy: allow-untyped-defs
"""The products A x and Aᵀ z for scattered rows of a dense table, with the bits of a plain loop.

Row r of A starts at table[rows[r]]. Every element of a result has one running sum, to which its
rounded products are added in order. Vectors only span different sums: columns if there are many,
and otherwise samples (A x) or features (Aᵀ z).

`rows` must continue with `AHEAD` valid rows, which are prefetched, and `table` with `SLACK` values.
"""

from __future__ import annotations

from numba import types
from numba.extending import intrinsic

from asgrad.kernels.decorators import inlined, noinline
from asgrad.kernels.row_tiles import (
    across_columns,
    across_features,
    across_samples,
    along_row,
    make_product,
)
from asgrad.kernels.tiles import BLOCK, _stack_array, zero_tile_row
from asgrad.kernels.vectors import set_zero, shifted

AHEAD, SLACK = 16, 64

_score_1, _score_2, _score_3, _score_4 = (make_product(across_samples, w) for w in (1, 2, 3, 4))
_add_1, _add_2, _add_3, _add_4 = (make_product(across_features, w) for w in (1, 2, 3, 4))
_score_single, _score_double = (make_product(across_columns, span, False) for span in (1, 2))
_add_single, _add_double = (make_product(across_columns, span, True) for span in (1, 2))
_row_3, _row_7 = (make_product(along_row, 2, length) for length in (2, 4))
_row_8, _row_16, _row_24, _row_32 = (make_product(along_row, span, 8) for span in (1, 2, 3, 4))


@inlined
def _are_few(n_rows, width):
    """Return True if tiles of several rows would not repay their setup."""
    return n_rows <= (width - 1 if width < 3 else 6 if width == 3 else 4)


@noinline
def _multiply_few(arrays, n_rows, width, n_features, transposes):
    """Compute A x or Aᵀ z row by row, for at least two columns."""
    w = 0
    while w < width:
        n_left, step, tile = width - w, 32, (n_rows, w, width, n_features, transposes)
        if n_left < 4:
            _row_3(arrays, 0, tile)
        elif n_left < 8:
            _row_7(arrays, 0, tile)
        elif n_left == 8:
            _row_8(arrays, 0, tile)
        elif n_left <= 16:
            _row_16(arrays, 0, tile)
        elif n_left <= 24 or 32 < n_left < 40:  # leave at least one vector
            _row_24(arrays, 0, tile)
            step = 24
        else:
            _row_32(arrays, 0, tile)
        w += step


@intrinsic
def allocate_rows(typing):
    """Return `rows` for up to `BLOCK` samples, valid until the caller returns."""
    return _stack_array(types.int64, BLOCK + AHEAD)


@noinline
def multiply_rows(table, rows, n_rows, x, z):
    """Set z = A x. `z` must have space for a multiple of eight rows."""
    (n_terms, width), arrays, step = x.shape, (table, rows, x, z), zero_tile_row(x)[1]
    if _are_few(n_rows, width):
        _multiply_few(arrays, n_rows, width, n_terms, False)
    elif width == 1:
        _score_1(arrays, 0, (n_rows, n_terms))
    elif width == 2:
        _score_2(arrays, 0, (n_rows, n_terms))
    elif width == 3:
        _score_3(arrays, 0, (n_rows, n_terms))
    elif width == 4:
        _score_4(arrays, 0, (n_rows, n_terms))
    else:
        set_zero(z[:n_rows])
        depth = BLOCK if width > 64 else 4 * BLOCK  # so many rows of x stay in the cache
        for k in range(0, n_terms, depth):
            arrays = shifted(table, k), rows, shifted(x, k * width), z
            for i in range(0, n_rows, 8):
                end, count = min(i + 8, n_rows), min(depth, n_terms - k)
                for w in range(0, width, step):
                    if 2 * (width - w) > step:
                        _score_double(arrays, i, (end, w, width, count))
                    else:
                        _score_single(arrays, i, (end, w, width, count))


@noinline
def add_transposed_rows(table, rows, n_rows, z, out):
    """Add Aᵀ z to `out`."""
    (n_features, width), arrays, step = out.shape, (table, rows, z, out), zero_tile_row(z)[1]
    if _are_few(n_rows, width):
        _multiply_few(arrays, n_rows, width, n_features, True)
    elif width == 1:
        _add_1(arrays, 0, (n_features, n_rows))
    elif width == 2:
        _add_2(arrays, 0, (n_features, n_rows))
    elif width == 3:
        _add_3(arrays, 0, (n_features, n_rows))
    elif width == 4:
        _add_4(arrays, 0, (n_features, n_rows))
    else:
        for i in range(0, n_features, 16):
            end = min(i + 16, n_features)
            for w in range(0, width, step):
                if 2 * (width - w) > step:
                    _add_double(arrays, i, (end, w, width, n_rows))
                else:
                    _add_single(arrays, i, (end, w, width, n_rows))
