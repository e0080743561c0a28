# mypy: allow-untyped-defs
"""The replay's gradient table, for methods that reuse a gradient in several steps.

Each entry of the table is a sum of gradients with one weight, and every step adds the weighted sum
of all entries to its direction. That sum is updated incrementally when an entry changes, and is
recomputed periodically to bound its rounding error.
"""

from __future__ import annotations

from typing import Any

from asgrad.kernels import jitable, noinline
from asgrad.kernels.blocks import add_scaled, scale_columns, set_zero, tensor_form_of
from asgrad.kernels.simd import SIMD_WIDTH, add_product, load, multiply, store, subtract
from asgrad.kernels.vectors import flattened, prefetch

_MIN_REFRESH, _REFRESH_PER_WORKER = 256, 4  # steps; see `table_refresh_period`
_PREFETCH_DISTANCE = 256  # elements of a table entry


def table_refresh_period(n_workers: int) -> int:
    """Return the number of steps between recomputations of the gradient table's sum.

    A recomputation reads one entry per worker, so the period grows with their number and the
    amortized cost is a quarter of an entry per step. A step rounds the sum once or twice per
    changed entry. If each step changes one of n > 64 entries, the sum therefore drifts by at most 8
    n u M, where u is the unit roundoff and M bounds the sum and its terms. This is a constant times
    the error bound n u M of summing n entries directly.
    """
    return max(_MIN_REFRESH, _REFRESH_PER_WORKER * n_workers)


@jitable
def begins_entry(plan, step, row):
    """Return True if a row of the plan is the step's first to change its gradient table entry.

    The rows of one entry are contiguous.
    """
    return row == plan.first_row[step] or plan.entry[row - 1] != plan.entry[row]


@jitable
def ends_entry(plan, step, row):
    """Return True if a row of the plan is the step's last to change its gradient table entry."""
    return row + 1 == plan.first_row[step + 1] or plan.entry[row + 1] != plan.entry[row]


@jitable
def open_entry(plan, buffers, row):
    """Begin to change a gradient table entry: remove it from the table's sum and set its weight.

    The entry is also emptied, unless the plan keeps its earlier gradients. `add_entry_to_sum` adds
    it back after the step's gradients are computed. The cost of a step is therefore proportional to
    the entries it changes, not to the size of the table.
    """
    entry = plan.entry[row]
    add_entry_to_sum(buffers, entry, -buffers.table_weights[entry])
    buffers.table_weights[entry] = plan.weight[row]
    if plan.keeps[row] == 0:
        set_zero(buffers.table[entry])


@jitable
def add_entry_to_sum(buffers, entry, weight):
    """Add an entry of the gradient table, multiplied by `weight`, to the table's running sum."""
    buffers.coefficients[0] = weight
    add_scaled(buffers.table_sum, buffers.coefficients[:1], buffers.table[entry])


@jitable
def change_entry(plan, buffers, row, computed):
    """Update a gradient table entry that a step changes only once, in a single pass over memory.

    This fuses `open_entry`, adding the gradient (if `computed`) and `add_entry_to_sum`. The result
    is bitwise equal to the separate calls, except for the sign of a stored zero. This matters
    because training has one summed row where a replay has several.
    """
    entry, coefficients = plan.entry[row], buffers.coefficients
    coefficients[0], coefficients[1] = buffers.table_weights[entry], plan.weight[row]
    coefficients[2] = plan.keeps[row]
    buffers.table_weights[entry] = plan.weight[row]
    if computed:
        scale_columns(buffers.gradient, buffers.scales)
    else:
        set_zero(buffers.gradient)
    _update_entry_and_sum(buffers.table[entry], buffers.table_sum, buffers.gradient, coefficients)


@noinline
def _update_arrays(entry, table_sum, gradient, coefficients):
    """Add a gradient to a gradient table entry, and update the table's weighted sum to match.

    `coefficients` holds the entry's old weight, its new weight, and 1 to keep or 0 to discard its
    contents. This is compiled even if the loop runs as plain Python. An entry of a large table is
    not in the cache, and prefetching it saves a fifth of the time.
    """
    vector_end = gradient.size - gradient.size % SIMD_WIDTH
    held, total, g = flattened(entry), flattened(table_sum), flattened(gradient)
    before, after, keeps = coefficients[0], coefficients[1], coefficients[2]
    for i in range(0, vector_end, SIMD_WIDTH):
        prefetch(held, i + _PREFETCH_DISTANCE)
        old_values = load(held, i)
        new_values = add_product(load(g, i), keeps, old_values)
        store(
            total,
            i,
            add_product(subtract(load(total, i), multiply(before, old_values)), after, new_values),
        )
        store(held, i, new_values)
    for i in range(vector_end, g.size):
        new = keeps * held[i] + g[i]
        total[i] = (total[i] - before * held[i]) + after * new
        held[i] = new


@tensor_form_of(_update_arrays)
def _update_entry_and_sum(entry: Any, table_sum: Any, gradient: Any, coefficients: Any) -> None:
    before, after, keeps = coefficients.tolist()
    table_sum.sub_(entry, alpha=before)
    table_sum.add_(entry.add_(gradient) if keeps else entry.copy_(gradient), alpha=after)


@jitable
def add_table(params, buffers, step, empty):
    """Add the weighted sum of the gradient table's entries to the step's direction.

    Returns True if the direction is `empty` and there is a table. Nothing is added in that case,
    and the caller uses the table's sum as the direction.
    """
    if buffers.table_weights.size == 0:
        if empty:
            set_zero(buffers.direction)
        return False
    if step % params.refresh == 0:  # recompute periodically to bound the rounding error
        set_zero(buffers.table_sum)
        for entry in range(buffers.table_weights.size):
            add_entry_to_sum(buffers, entry, buffers.table_weights[entry])
    if not empty:
        buffers.coefficients[0] = 1.0
        add_scaled(buffers.direction, buffers.coefficients[:1], buffers.table_sum)
    return empty
