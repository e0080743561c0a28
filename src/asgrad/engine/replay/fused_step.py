# mypy: allow-untyped-defs
"""A single pass over memory that takes a step and measures how stale the workers' models are.

When gradients are cheap, the cost is dominated by reading vectors rather than by arithmetic. All
operations therefore share one loop, and those whose argument is None are removed at compile time.
"""

from __future__ import annotations

import math

import numpy as np

from asgrad.kernels import inlined, noinline
from asgrad.kernels.simd import (
    SIMD_WIDTH,
    load,
    multiply,
    multiply_add,
    store,
    subtract,
    to_float64,
    zero_vector,
)
from asgrad.optimizers.sgd import with_momentum

FIRST_VIEW, SECOND_VIEW, DIRECTION, GAP, N_SUMS = range(5)
"""Rows of the sums of a pass: ‖x̃ − view‖² for two views (models that workers read), ‖d‖² and
‖x̃ − x‖², where x̃ is the virtual iterate.
"""
_CHUNK_PERIODS = 64  # periods per chunk; a chunk stays in the L1 cache across its strided passes


def allocate_sums(n_lanes: int) -> np.ndarray:
    """Return the buffer in which `fused_pass` sums squares, float64 of shape (N_SUMS, period).

    The `n_lanes` models are interleaved in memory. The period is the number of elements after which
    each model is at the same position of a SIMD vector again.
    """
    return np.zeros((N_SUMS, math.lcm(max(1, n_lanes), SIMD_WIDTH)))


@inlined
def fused_pass(stepsizes, scalars, x, d, x_new, view1, view2, m, virtual, sums):
    """Take a step and compute the squared norms of `Views` in a single pass over memory.

    The arrays have one column per stepsize, and the norms of column j are written to sums[:, j].
    `scalars` is (scale, lag, β, nesterov), and `stepsizes` holds the stepsizes, tiled. Each of the
    following may be None:

    - d: the direction. Without it, the pass only measures views.
    - x_new: receives x − γ d, or the momentum step if `m` is given, bitwise equal to the
      optimizer's.
    - view1, view2: models that workers read, whose distances from x̃ are measured.
    - m: the momentum buffer.
    - virtual: the virtual iterate x̃, which moves by −γ · scale · d. Without it, x̃ is x or, with
      momentum, x − γ · lag · m, and row `GAP` holds ‖m‖².
    """
    scale, lag, momentum, nesterov = scalars
    period, vector_end, begin = sums.shape[1], x.size - x.size % SIMD_WIDTH, 0
    while begin == 0 or begin < vector_end:
        end, offset = min(begin + _CHUNK_PERIODS * period, vector_end), 0
        while offset < period:
            zeros, at, stepsize = zero_vector(sums), begin + offset, load(stepsizes, offset)
            totals = _load_sums(sums, offset, zeros) if begin else (zeros, zeros, zeros, zeros)
            # One loop per kind of momentum: a branch inside would spill the sums from registers.
            while m is not None and at < end and nesterov:
                arguments = stepsize, scale, lag, momentum, True
                totals = _process_elements(
                    at, totals, arguments, x, d, x_new, view1, view2, m, virtual
                )
                at += period
            while at < end:
                arguments = stepsize, scale, lag, momentum, False
                totals = _process_elements(
                    at, totals, arguments, x, d, x_new, view1, view2, m, virtual
                )
                at += period
            _store_sums(sums, offset, totals)
            offset += SIMD_WIDTH
        begin += _CHUNK_PERIODS * period
    offset = 0 if period == SIMD_WIDTH else vector_end % period
    for at in range(vector_end, x.size):
        rest, last = _load_sums(sums, offset, 0.0), (load(stepsizes, offset, 0.0), *scalars)
        _store_sums(
            sums, offset, _process_elements(at, rest, last, x, d, x_new, view1, view2, m, virtual)
        )
        offset += 1
    if x.shape[1] == 1:
        _fold(sums, FIRST_VIEW, view1)
        _fold(sums, SECOND_VIEW, view2)
        _fold(sums, DIRECTION, d)
        _fold(sums, GAP, virtual)
        if virtual is None:
            _fold(sums, GAP, m)
    elif x.shape[1] < period:
        _fold_lanes(sums, x.shape[1])


@inlined
def _process_elements(at, sums, scalars, x, d, x_new, view1, view2, m, virtual):
    """Run the body of `fused_pass` on the elements at index `at`; return the four updated sums.

    It processes one SIMD vector or one scalar, matching the type of `sums`. This uses nearly all
    registers; with one sum spilled to memory, the pass takes twice as long.
    """
    sum1, sum2, norm, gap = sums
    stepsize, scale, lag, momentum, nesterov = scalars
    # Read everything before writing, because the new model may reuse the slot of a view.
    current = direction = old = load(x, at, norm)
    reference = to_float64(current)
    if d is not None:
        direction = load(d, at, norm)
        norm = _add_square(norm, to_float64(direction))
    if m is not None:
        old = load(m, at, norm)
    if virtual is not None:
        reference = to_float64(load(virtual, at, norm))
        gap = _add_square(gap, subtract(reference, to_float64(current)))
    elif m is not None:
        reference = multiply_add(multiply(to_float64(stepsize), -lag), to_float64(old), reference)
        gap = _add_square(gap, to_float64(old))
    if view1 is not None:
        sum1 = _add_square(sum1, subtract(reference, to_float64(load(view1, at, norm))))
    if view2 is not None:
        sum2 = _add_square(sum2, subtract(reference, to_float64(load(view2, at, norm))))
    if virtual is not None:
        store(
            virtual,
            at,
            multiply_add(multiply(to_float64(stepsize), -scale), to_float64(direction), reference),
        )
    if x_new is not None:
        new = subtract(current, multiply(stepsize, direction))
        if m is not None:
            velocity, new = with_momentum(momentum, nesterov, current, stepsize, direction, old)
            store(m, at, velocity)
        store(x_new, at, new)
    return sum1, sum2, norm, gap


@inlined
def _add_square(total, number):
    """Return total + number² for SIMD vectors or scalars, rounded once."""
    return multiply_add(number, number, total)


@inlined
def _load_sums(sums, offset, like):
    """Load the four running sums of `fused_pass` from column `offset` of `sums`.

    They are SIMD vectors or scalars, matching `like`.
    """
    period = sums.shape[1]
    return (
        load(sums, offset, like), load(sums, period + offset, like),
        load(sums, 2 * period + offset, like), load(sums, 3 * period + offset, like),
    )  # fmt: skip


@inlined
def _store_sums(sums, offset, totals):
    """Store the four running sums of `fused_pass` in column `offset` of `sums`."""
    for which in range(N_SUMS):
        store(sums, which * sums.shape[1] + offset, totals[which])


@inlined
def _fold(sums, which, operand):
    """Total the partial sums in row `which` of `sums` into its first column, for a single model.

    The row is skipped if `operand`, the array that it measures, is None.
    """
    if operand is not None:
        total = load(sums, which * SIMD_WIDTH, 0.0)
        for at in range(1, SIMD_WIDTH):
            total += load(sums, which * SIMD_WIDTH + at, 0.0)
        store(sums, which * SIMD_WIDTH, total)


@noinline
def _fold_lanes(sums, n_lanes):
    """Total the partial sums of `n_lanes` interleaved models into the first `n_lanes` columns."""
    for which in range(N_SUMS):
        for at in range(sums.shape[1] - 1, n_lanes - 1, -1):
            sums[which, at - n_lanes] += sums[which, at]
