# mypy: allow-untyped-defs
"""A matrix product whose bits do not depend on the processor or on the width of its vectors.

Every element has one running sum, to which its terms are added in order. Whether zero factors are
skipped must depend only on the operands, because 0 · ∞ is NaN. Stored runs rely on both rules.

A matrix is a tuple (array, step between rows, step between columns). Bounds are not checked.
`tiles` defines blocks, panels and tiles.
"""

from __future__ import annotations

from asgrad.kernels.decorators import inlined, noinline
from asgrad.kernels.simd import add, load, store
from asgrad.kernels.tiles import (
    BLOCK,
    allocate_masks,
    allocate_panel,
    clear_lowest_one,
    count_ones,
    load_first,
    lowest_one,
    nonzero_bits,
    scale,
    scale_add,
    store_first,
    zero_narrow_row,
    zero_panel_row,
    zero_tile_row,
)
from asgrad.kernels.vectors import prefetch, shifted

FUSED = -1
"""The rounding that adds each term by a fused multiply-add."""
UNFUSED_NONZERO = -2
"""The rounding that adds the rounded product of each nonzero factor. It requires full panels."""
IN_PANELS = 0
"""The column step of a right operand that has the shape (n_panels, n_terms, width of a panel)."""
_MAX_DENSITY = 0.7  # of a block whose zeros are skipped


@inlined
def _prefetch_rows(ahead, begin, end):
    """Prefetch the share of the next panel that falls to the rows `begin` to `end` of a block."""
    panel, step, rate = ahead
    for k in range(begin * rate, min(end * rate, BLOCK)):
        for line in range(4):
            prefetch(panel, k * step + line * (zero_panel_row(panel)[1] >> 2))


@inlined
def _add_tile(c, c_step, a, b, b_step, shape, adds, zero, height):
    """Compute up to 4, 6 or 8 rows as wide as `zero` in registers. Missing rows repeat the last."""
    factors, row_step, step = a
    n_rows, count, n_terms = shape
    last = n_rows - 1
    r1, r2, r3 = min(1, last), min(2, last), min(3, last)
    r4, r5, r6, r7 = min(4, last), min(5, last), min(6, last), min(7, last)
    s0 = s1 = s2 = s3 = s4 = s5 = s6 = s7 = zero
    if adds:
        s0 = load_first(c, 0, zero, count)
        s1 = load_first(c, r1 * c_step, zero, count)
        s2 = load_first(c, r2 * c_step, zero, count)
        s3 = load_first(c, r3 * c_step, zero, count)
        if height > 4:
            s4 = load_first(c, r4 * c_step, zero, count)
            s5 = load_first(c, r5 * c_step, zero, count)
        if height > 6:
            s6 = load_first(c, r6 * c_step, zero, count)
            s7 = load_first(c, r7 * c_step, zero, count)
    for k in range(n_terms):
        row = load(b, k * b_step, zero)
        at = k * step
        s0 = scale_add(factors, at, row, s0)
        s1 = scale_add(factors, at + r1 * row_step, row, s1)
        s2 = scale_add(factors, at + r2 * row_step, row, s2)
        s3 = scale_add(factors, at + r3 * row_step, row, s3)
        if height > 4:
            s4 = scale_add(factors, at + r4 * row_step, row, s4)
            s5 = scale_add(factors, at + r5 * row_step, row, s5)
        if height > 6:
            s6 = scale_add(factors, at + r6 * row_step, row, s6)
            s7 = scale_add(factors, at + r7 * row_step, row, s7)
    store_first(c, 0, s0, count)
    store_first(c, r1 * c_step, s1, count)
    store_first(c, r2 * c_step, s2, count)
    store_first(c, r3 * c_step, s3, count)
    if height > 4:
        store_first(c, r4 * c_step, s4, count)
        store_first(c, r5 * c_step, s5, count)
    if height > 6:
        store_first(c, r6 * c_step, s6, count)
        store_first(c, r7 * c_step, s7, count)


@noinline
def _add_dense(c, c_step, a, b, b_step, shape, adds, ahead):
    """Multiply a block by a panel, tile by tile. Few last columns take narrow, higher tiles."""
    n_rows, n_columns, n_terms = shape
    (zero, width), (narrow, half) = zero_tile_row(c), zero_narrow_row(c)
    n_wide = min(n_columns, (n_columns + half - 1) // width * width)
    i = 0
    while n_wide and i < n_rows:
        has_six = n_rows - i > 8 or 4 < n_rows - i <= 6
        end = i + (6 if has_six else 4)
        rows = shifted(a[0], i * a[1]), a[1], a[2]
        _prefetch_rows(ahead, i, end)
        for j in range(0, n_wide, width):
            tile = shifted(c, i * c_step + j)
            rest = n_rows - i, n_columns - j, n_terms
            if has_six:  # a constant argument removes the branches from the inlined loop
                _add_tile(tile, c_step, rows, shifted(b, j), b_step, rest, adds, zero, 6)
            else:
                _add_tile(tile, c_step, rows, shifted(b, j), b_step, rest, adds, zero, 4)
        i = end
    for i in range(0, n_rows if n_wide < n_columns else 0, 8):
        rows = shifted(a[0], i * a[1]), a[1], a[2]
        tile, rest = shifted(c, i * c_step + n_wide), (n_rows - i, n_columns - n_wide, n_terms)
        _add_tile(tile, c_step, rows, shifted(b, n_wide), b_step, rest, adds, narrow, 8)


@noinline
def _add_sparse(c, c_step, a, b, b_step, n_rows, adds, ahead, masks, rounding):
    """Multiply the nonzero factors of a block by a full panel, row by row."""
    zero = zero_panel_row(c)[0]
    for i in range(n_rows):
        total = load(c, i * c_step, zero) if adds else zero
        mask = masks[i]
        factors = shifted(a[0], i * a[1])
        _prefetch_rows(ahead, i, i + 1)
        if rounding == FUSED:
            while mask:
                k = lowest_one(mask)
                total = scale_add(factors, k * a[2], load(b, k * b_step, zero), total)
                mask = clear_lowest_one(mask)
        else:
            while mask:
                k = lowest_one(mask)
                total = add(total, scale(factors, k * a[2], load(b, k * b_step, zero)))
                mask = clear_lowest_one(mask)
        store(c, i * c_step, total)


@inlined
def _sum_four(factors, step, rows):
    """Return the sum of the products p_i = factors[i · step] · rows[i], in the unfused order."""
    low = add(scale(factors, 0, rows[0]), scale(factors, step, rows[1]))
    high = add(scale(factors, 2 * step, rows[2]), scale(factors, 3 * step, rows[3]))
    return add(low, high)


@noinline
def _add_unfused(c, c_step, a, b, b_step, shape, adds, n_grouped):
    """Multiply a block by a panel with rounded products, in tiles of two rows."""
    factors, row_step, step = a
    n_rows, n_columns, n_terms = shape
    zero, width = zero_tile_row(c)
    for upper in range(0, n_rows, 2):
        lower = min(upper + 1, n_rows - 1)
        for j in range(0, n_columns, width):
            s0 = s1 = zero
            if adds:
                s0 = load_first(c, upper * c_step + j, zero, n_columns - j)
                s1 = load_first(c, lower * c_step + j, zero, n_columns - j)
            for k in range(0, n_grouped, 4):
                at = k * b_step + j
                rows = (
                    load(b, at, zero),
                    load(b, at + b_step, zero),
                    load(b, at + 2 * b_step, zero),
                    load(b, at + 3 * b_step, zero),
                )
                s0 = add(s0, _sum_four(shifted(factors, upper * row_step + k * step), step, rows))
                s1 = add(s1, _sum_four(shifted(factors, lower * row_step + k * step), step, rows))
            for k in range(n_grouped, n_terms):
                row = load(b, k * b_step + j, zero)
                s0 = add(s0, scale(factors, upper * row_step + k * step, row))
                s1 = add(s1, scale(factors, lower * row_step + k * step, row))
            store_first(c, upper * c_step + j, s0, n_columns - j)
            store_first(c, lower * c_step + j, s1, n_columns - j)


@inlined
def _swap_bits(masks, size, low):
    """Swap the off-diagonal quarters of each square of 2 · `size` bits in a matrix of bits."""
    for first in range(0, BLOCK, 2 * size):
        for i in range(size):
            change = (masks[first + i] >> size ^ masks[first + i + size]) & low
            masks[first + i] ^= change << size
            masks[first + i + size] ^= change


@noinline
def _mark_nonzero(masks, a, n_rows, n_terms, is_required):
    """Return True if the zeros of a block are to be skipped; bit k of masks[i] is a[i, k] != 0."""
    factors, row_step, step = a
    zero, width = zero_panel_row(factors)
    n_lines, length = (n_rows, n_terms) if step == 1 else (n_terms, n_rows)
    count = 0
    for i in range(BLOCK):
        masks[i] = 0
    for i in range(n_lines):
        for k in range(0, length, width):
            line = load_first(factors, i * row_step * step + k, zero, length - k)
            masks[i] |= nonzero_bits(line) << k
        count += count_ones(masks[i])
        if i == 3 and count == 4 * length and not is_required:  # probably dense data
            return False
    if step != 1:  # transpose the bits
        _swap_bits(masks, 32, 0x00000000FFFFFFFF)
        _swap_bits(masks, 16, 0x0000FFFF0000FFFF)
        _swap_bits(masks, 8, 0x00FF00FF00FF00FF)
        _swap_bits(masks, 4, 0x0F0F0F0F0F0F0F0F)
        _swap_bits(masks, 2, 0x3333333333333333)
        _swap_bits(masks, 1, 0x5555555555555555)
    return is_required or count <= _MAX_DENSITY * n_rows * n_terms


@noinline
def _copy_panel(panel, b, n_terms, n_columns):
    """Copy the first rows and columns of `b` to a contiguous panel, padded with zeros."""
    source, row_step, step = b
    zero, width = zero_tile_row(panel)
    stride = zero_panel_row(panel)[1]
    for k in range(n_terms):
        for j in range(0, n_columns, width):
            part = load_first(source, k * row_step + j, zero, n_columns - j) if step == 1 else zero
            store(panel, k * stride + j, part)
    if step != 1:
        for j in range(n_columns):
            for k in range(n_terms):
                panel[k * stride + j] = source[k + j * step]


@noinline
def multiply_matrices(c, c_step, a, b, shape, adds, rounding):
    """Set the matrix (c, c_step, 1) to a b, or add a b to it. One step of each operand must be 1.

    `shape` holds the numbers of rows, columns and terms. `rounding` is `FUSED`, `UNFUSED_NONZERO`
    or a multiple of four: that many rounded products are added in groups, as (p0 + p1) + (p2 + p3),
    and the others one by one.
    """
    n_rows, n_columns, n_terms = shape
    width = zero_panel_row(c)[1]
    copy = allocate_panel(c)
    masks = allocate_masks()
    column_step = n_terms if b[2] == IN_PANELS else b[2]
    is_transposed = b[2] > 1
    is_slow = b[1] % (2 * width) == 0 or b[1] % 8 != 0  # rows evict each other, or are unaligned
    copies = is_transposed or (is_slow and n_rows > 8)
    must_skip = rounding == UNFUSED_NONZERO
    may_skip = must_skip or (rounding == FUSED and n_columns >= width and n_terms >= 16)
    is_streamed = n_terms > BLOCK and n_columns >= width and n_rows >= 16 and not is_transposed
    rate = (BLOCK + n_rows - 1) // n_rows if is_streamed else 0
    unit = zero_narrow_row(c)[1] if rounding == FUSED else zero_tile_row(c)[1]  # of a tile's loads
    for k in range(0, n_terms, BLOCK):
        depth = min(BLOCK, n_terms - k)
        for i in range(0, n_rows, BLOCK):
            height = min(BLOCK, n_rows - i)
            block = shifted(a[0], i * a[1] + k * a[2]), a[1], a[2]
            skips = may_skip and _mark_nonzero(masks, block, height, depth, must_skip)
            for j in range(0, n_columns, width):
                count = min(width, n_columns - j)
                step = b[1]
                panel = shifted(b[0], k * step + j * column_step)
                following = (j + width) * column_step if j + width < n_columns else BLOCK * step
                ahead = shifted(b[0], k * step + following), step, rate
                if copies or count % unit:
                    _copy_panel(copy, (panel, step, b[2]), depth, count)
                    panel = copy
                    step = width
                out = shifted(c, i * c_step + j)
                size = height, count, depth
                if skips and count == width:
                    _add_sparse(
                        out, c_step, block, panel, step, height, adds, ahead, masks, rounding
                    )
                elif rounding == FUSED:
                    _add_dense(out, c_step, block, panel, step, size, adds, ahead)
                else:
                    n_grouped = max(0, min(depth, rounding - k))
                    _add_unfused(out, c_step, block, panel, step, size, adds, n_grouped)
        adds = True
