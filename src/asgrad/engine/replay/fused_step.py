# mypy: allow-untyped-defs
"""A single pass over memory that takes a step and measures view distances.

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
    minus,
    multiply_add,
    store,
    times,
    to_float64,
    zero_vector,
)
from asgrad.optimizers.sgd import with_momentum

ONE, OTHER, DIRECTION, GAP, N_SUMS = range(5)
"""Rows of the sums of a pass: ‖x̃ − view‖² for two views, ‖d‖² and ‖x̃ − x‖²."""
_CHUNK_PERIODS = 64  # periods per chunk; a chunk stays in the L1 cache across its strided passes


def allocate_sums(n_lanes: int) -> np.ndarray:
    """Return the scratch buffer of a pass, float64 of shape (N_SUMS, period).

    After one period, each lane is at the same position of a SIMD vector again.
    """
    return np.zeros((N_SUMS, math.lcm(max(1, n_lanes), SIMD_WIDTH)))


@inlined
def fused_pass(stepsizes, scalars, x, d, x_new, one, other, m, virtual, sums):
    """Take a step and write the squared norms of each lane to sums[:, lane].

    `scalars` is (scale, lag, β, nesterov), and `stepsizes` are the tiled stepsizes of the lanes.
    Each of the following may be None:

    - d: the direction. Without it, the pass only measures views.
    - x_new: receives x − γ d, or the momentum step if `m` is given, bitwise equal to the
      optimizer's.
    - one, other: the views to measure.
    - m: the momentum buffer.
    - virtual: x̃, which moves by −γ · scale · d. Without it, x̃ is x or, with momentum, x − γ · lag
      · m, and row `GAP` holds ‖m‖².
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
                totals = _visit(at, totals, arguments, x, d, x_new, one, other, m, virtual)
                at += period
            while at < end:
                arguments = stepsize, scale, lag, momentum, False
                totals = _visit(at, totals, arguments, x, d, x_new, one, other, m, virtual)
                at += period
            _store_sums(sums, offset, totals)
            offset += SIMD_WIDTH
        begin += _CHUNK_PERIODS * period
    offset = 0 if period == SIMD_WIDTH else vector_end % period
    for at in range(vector_end, x.size):
        rest, last = _load_sums(sums, offset, 0.0), (load(stepsizes, offset, 0.0), *scalars)
        _store_sums(sums, offset, _visit(at, rest, last, x, d, x_new, one, other, m, virtual))
        offset += 1
    if x.shape[1] == 1:
        _fold(sums, ONE, one)
        _fold(sums, OTHER, other)
        _fold(sums, DIRECTION, d)
        _fold(sums, GAP, virtual)
        if virtual is None:
            _fold(sums, GAP, m)
    elif x.shape[1] < period:
        _fold_lanes(sums, x.shape[1])


@inlined
def _visit(at, sums, scalars, x, d, x_new, one, other, m, virtual):
    """Process the elements from `at` on: one SIMD vector or one scalar, matching `sums`.

    This uses nearly all registers; with one sum spilled to memory, the pass takes twice as long.
    """
    sum_one, sum_other, norm, gap = sums
    stepsize, scale, lag, momentum, nesterov = scalars
    # Read everything before writing, because the new model may reuse the slot of a view.
    current = direction = old = load(x, at, norm)
    reference = to_float64(current)
    if d is not None:
        direction = load(d, at, norm)
        norm = _plus_square(norm, to_float64(direction))
    if m is not None:
        old = load(m, at, norm)
    if virtual is not None:
        reference = to_float64(load(virtual, at, norm))
        gap = _plus_square(gap, minus(reference, to_float64(current)))
    elif m is not None:
        reference = multiply_add(times(to_float64(stepsize), -lag), to_float64(old), reference)
        gap = _plus_square(gap, to_float64(old))
    if one is not None:
        sum_one = _plus_square(sum_one, minus(reference, to_float64(load(one, at, norm))))
    if other is not None:
        sum_other = _plus_square(sum_other, minus(reference, to_float64(load(other, at, norm))))
    if virtual is not None:
        store(
            virtual,
            at,
            multiply_add(times(to_float64(stepsize), -scale), to_float64(direction), reference),
        )
    if x_new is not None:
        new = minus(current, times(stepsize, direction))
        if m is not None:
            velocity, new = with_momentum(momentum, nesterov, current, stepsize, direction, old)
            store(m, at, velocity)
        store(x_new, at, new)
    return sum_one, sum_other, norm, gap


@inlined
def _plus_square(total, number):
    """Return total + number²."""
    return multiply_add(number, number, total)


@inlined
def _load_sums(sums, offset, like):
    """Return the four sums at an offset of the period, as vectors or scalars to match `like`."""
    period = sums.shape[1]
    return (
        load(sums, offset, like), load(sums, period + offset, like),
        load(sums, 2 * period + offset, like), load(sums, 3 * period + offset, like),
    )  # fmt: skip


@inlined
def _store_sums(sums, offset, totals):
    """Store the four sums at an offset of the period."""
    for which in range(N_SUMS):
        store(sums, which * sums.shape[1] + offset, totals[which])


@inlined
def _fold(sums, which, operand):
    """Reduce a single lane's partial sums into the first column, unless `operand` is None."""
    if operand is not None:
        total = load(sums, which * SIMD_WIDTH, 0.0)
        for at in range(1, SIMD_WIDTH):
            total += load(sums, which * SIMD_WIDTH + at, 0.0)
        store(sums, which * SIMD_WIDTH, total)


@noinline
def _fold_lanes(sums, n_lanes):
    """Reduce the partial sums of several lanes into the first `n_lanes` columns."""
    for which in range(N_SUMS):
        for at in range(sums.shape[1] - 1, n_lanes - 1, -1):
            sums[which, at - n_lanes] += sums[which, at]
