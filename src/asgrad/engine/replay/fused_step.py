"""One pass over the numbers of a step that takes it, and measures whatever is asked on the way.

Beside a small gradient it is reading a vector that costs, not what is done with its numbers. So all
stand in one loop, of which what is None is left out when it is compiled.
"""

from __future__ import annotations

import math

import numpy as np

from asgrad.kernels import noinline, inlined
from asgrad.kernels.simd import SIMD_WIDTH, load, minus, multiply_add, zero_vector, store, times, to_float64
from asgrad.optimizers.sgd import with_momentum

ONE, OTHER, DIRECTION, GAP, N_SUMS = range(5)
"""The squares that a pass adds up: ‖x̃ − view‖² of two views, ‖d‖², and ‖x̃ − x‖²."""
_ROUNDS = 64  # so many periods stay in the fastest cache while it is gone through them in turns


def allocate_sums(n_lanes: int) -> np.ndarray:
    """Return the working space of a pass, float64 of shape (N_SUMS, period).

    After a period the same lanes stand at the same places of an eight again.
    """
    return np.zeros((N_SUMS, math.lcm(max(1, n_lanes), SIMD_WIDTH)))


@inlined
def fused_pass(stepsizes, numbers, x, d, x_new, one, other, m, followed, sums):
    """Take a step, and leave the squares of every lane in sums[:, lane].

    `numbers` are pace, lag, β and whether the momentum is Nesterov's. `stepsizes` are those of the
    lanes, over and over. Each of these may be None:

    d : the direction; without it views are measured, and nothing else is done.
    x_new : gets x − γ d, with `m` the step of that momentum, to the bits of the optimizer's own.
    one, other : views.
    followed : x̃, which moves by − γ · pace · d. Without it x̃ is x, or with momentum
        x − γ · lag · m: `GAP` is then ‖m‖².
    """
    pace, lag, momentum, looks_ahead = numbers
    period, whole, begin = sums.shape[1], x.size - x.size % SIMD_WIDTH, 0
    while begin == 0 or begin < whole:
        end, place = min(begin + _ROUNDS * period, whole), 0
        while place < period:
            zeros, at, stepsize = zero_vector(sums), begin + place, load(stepsizes, place)
            found = _loaded(sums, place, zeros) if begin else (zeros, zeros, zeros, zeros)
            # A loop for either kind of momentum: with a choice within it sums leave the registers.
            while m is not None and at < end and looks_ahead:
                given = stepsize, pace, lag, momentum, True
                found = _visit(at, found, given, x, d, x_new, one, other, m, followed)
                at += period
            while at < end:
                given = stepsize, pace, lag, momentum, False
                found = _visit(at, found, given, x, d, x_new, one, other, m, followed)
                at += period
            _store(sums, place, found)
            place += SIMD_WIDTH
        begin += _ROUNDS * period
    place = 0 if period == SIMD_WIDTH else whole % period
    for at in range(whole, x.size):
        rest, last = _loaded(sums, place, 0.0), (load(stepsizes, place, 0.0), *numbers)
        _store(sums, place, _visit(at, rest, last, x, d, x_new, one, other, m, followed))
        place += 1
    if x.shape[1] == 1:
        _fold(sums, ONE, one)
        _fold(sums, OTHER, other)
        _fold(sums, DIRECTION, d)
        _fold(sums, GAP, followed)
        if followed is None:
            _fold(sums, GAP, m)
    elif x.shape[1] < period:
        _fold_lanes(sums, x.shape[1])


@inlined
def _visit(at, sums, numbers, x, d, x_new, one, other, m, followed):
    """Do that for the eight numbers from `at` on, or for one, as `sums` are.

    There are registers for little more: with a sum in memory the pass takes twice as long.
    """
    of_one, of_other, length, behind = sums
    stepsize, pace, lag, momentum, looks_ahead = numbers
    # All is read before anything is written: the new model may take a view's place.
    here = slope = old = load(x, at, length)
    path = to_float64(here)
    if d is not None:
        slope = load(d, at, length)
        length = _plus_square(length, to_float64(slope))
    if m is not None:
        old = load(m, at, length)
    if followed is not None:
        path = to_float64(load(followed, at, length))
        behind = _plus_square(behind, minus(path, to_float64(here)))
    elif m is not None:
        path = multiply_add(times(to_float64(stepsize), -lag), to_float64(old), path)
        behind = _plus_square(behind, to_float64(old))
    if one is not None:
        of_one = _plus_square(of_one, minus(path, to_float64(load(one, at, length))))
    if other is not None:
        of_other = _plus_square(of_other, minus(path, to_float64(load(other, at, length))))
    if followed is not None:
        store(followed, at, multiply_add(times(to_float64(stepsize), -pace), to_float64(slope), path))
    if x_new is not None:
        new = minus(here, times(stepsize, slope))
        if m is not None:
            remembered, new = with_momentum(momentum, looks_ahead, here, stepsize, slope, old)
            store(m, at, remembered)
        store(x_new, at, new)
    return of_one, of_other, length, behind


@inlined
def _plus_square(total, number):
    """Return total + number²."""
    return multiply_add(number, number, total)


@inlined
def _loaded(sums, place, like):
    """Return the sums that stand at a place of the period: eight of each, or one."""
    period = sums.shape[1]
    return (
        load(sums, place, like), load(sums, period + place, like),
        load(sums, 2 * period + place, like), load(sums, 3 * period + place, like),
    )  # fmt: skip


@inlined
def _store(sums, place, found):
    """Put them back."""
    for which in range(N_SUMS):
        store(sums, which * sums.shape[1] + place, found[which])


@inlined
def _fold(sums, which, of):
    """Add up the eight sums of an only lane, in the first place; unless they are `of` None."""
    if of is not None:
        total = load(sums, which * SIMD_WIDTH, 0.0)
        for at in range(1, SIMD_WIDTH):
            total += load(sums, which * SIMD_WIDTH + at, 0.0)
        store(sums, which * SIMD_WIDTH, total)


@noinline
def _fold_lanes(sums, n_lanes):
    """Do that for several lanes."""
    for which in range(N_SUMS):
        for at in range(sums.shape[1] - 1, n_lanes - 1, -1):
            sums[which, at - n_lanes] += sums[which, at]
