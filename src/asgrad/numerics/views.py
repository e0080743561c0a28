"""Pieces of the walk: the models at which workers compute, and how far they are from x or x̃."""

from __future__ import annotations

import numpy as np

from asgrad.eights import EIGHT
from asgrad.encoders.base import stray
from asgrad.kernels import inlined, piece
from asgrad.numerics.blocks import FOLLOWED_TABLE
from asgrad.numerics.plan import USED
from asgrad.numerics.probes import LARGEST, LENGTH, MEAN, MODEL, NOISE
from asgrad.vectors import (
    add_scaled,
    descend_apart,
    descend_measured,
    set_zero,
    squares,
    squares_apart,
)


@piece
def view_of(plan, rules, blocks, row, x_read, own):
    """Return the model at which the worker of a row computes: `x_read`, or `own`, made of that."""
    worker = plan.worker[row]
    if plan.fresh[row] != 0 and blocks.encoder_memory.shape[0] > 0:
        for block in range(blocks.encoder_memory.shape[1]):
            set_zero(blocks.encoder_memory[worker, block])
    if rules.strays == 0:
        return x_read
    stray(own, x_read, blocks.stepsizes, rules.strays, blocks.encoder_memory[worker, 0])
    return own


@piece
def has_one_view(plan, blocks, step):
    """Say whether a step's views are measured, and there is one, of another model: then that can be
    done in the same pass as a plain step."""
    row = plan.first_row[step]
    is_alone = plan.first_row[step + 1] - row == 1 and plan.computes[row] == USED
    measured = blocks.distances.shape[1] > 0 and blocks.distance_sums.size == EIGHT
    return measured and is_alone and plan.read_step[row] != step


@piece
def step_measured(plan, blocks, step, stepsizes, d, x, x_next):
    """Take a plain step, and note how far the view of its one gradient was, and how long d is."""
    view = blocks.models[plan.slot[plan.read_step[plan.first_row[step]]]]
    mean, sums = blocks.distances[MEAN, step], blocks.distance_sums
    descend_measured(x, stepsizes, d, view, x_next, mean, sums)
    take_largest(mean, blocks.distances[LARGEST, step])
    take_largest(sums, blocks.distances[LENGTH, step])


@piece
def measure_view(plan, rules, blocks, step, row, n_used):
    """Note how far the model is from a row's view, the n-th that is measured at a step.

    For every lane the largest ‖x − view‖² so far, and the mean. Where gradients are encoded x̃ is
    what moves, see `Blocks.followed`.
    """
    sums, means = blocks.distance_sums, blocks.distances[MEAN, step]
    x_read = blocks.models[plan.slot[plan.read_step[row]]]
    view = view_of(plan, rules, blocks, row, x_read, blocks.local[0])
    if blocks.followed.shape[0] > 0:
        squares_apart(blocks.followed[0], view, sums)
    elif plan.read_step[row] != step or rules.strays != 0:
        squares_apart(blocks.models[plan.slot[step]], view, sums)
    else:
        sums[:] = 0.0
    for lane in range(means.size):
        means[lane] += (sums[lane] - means[lane]) / n_used
    take_largest(sums, blocks.distances[LARGEST, step])


@inlined
def take_largest(sums, found):
    """found = max(found, sum), lane by lane."""
    for lane in range(found.size):
        found[lane] = max(found[lane], sums[lane])


@piece
def follow(rules, blocks, x, step, has_moved):
    """x̃ −= γ d, d the sum of the step's gradients as they were computed; note how far x is from x̃.

    With momentum by as much as they bring in the end.

    Workers with models of their own remember their last gradients: it is noted how far d is.
    """
    followed, d, sums = blocks.followed[0], blocks.followed[1], blocks.distance_sums
    if rules.strays != 0:
        for worker in range(blocks.encoder_memory.shape[0]):
            squares_apart(blocks.encoder_memory[worker, 0], d, sums)
            take_largest(sums, blocks.distances[NOISE, step])
    if blocks.table_weights.size > 0:
        _add_followed_table(rules, blocks, step)
    if not has_moved:  # at once
        for lane in range(blocks.scales.size):
            blocks.scales[lane] = -np.float64(blocks.stepsizes[lane]) * rules.reach
        add_scaled(followed, blocks.scales, d)
        set_zero(d)
    squares_apart(followed, x, sums)
    take_largest(sums, blocks.distances[MODEL, step])


@piece
def follows_at_once(plan, rules, blocks, step):
    """Say whether x̃ moves by a step's only gradient as soon as that is computed, in the pass in
    which its view is measured."""
    is_plain = rules.follows and blocks.followed.shape[0] == FOLLOWED_TABLE  # without a table
    return is_plain and has_one_view(plan, blocks, step) and plan.weight[plan.first_row[step]] == 1


@piece
def step_behind(blocks, step, d, x, x_next):
    """Take a plain step after x̃ has moved at once, and note how far from that it ends."""
    descend_apart(x, blocks.runs, d, x_next, blocks.followed[0], blocks.distance_sums)
    take_largest(blocks.distance_sums, blocks.distances[MODEL, step])


@piece
def follow_gradient(plan, rules, blocks, step, row, g):
    """Add a gradient, as it was computed, to what x̃ moves by; note how long its factor makes it.

    That stands in `scales`, unless x̃ moves at once.
    """
    followed, sums = blocks.followed, blocks.distance_sums
    if follows_at_once(plan, rules, blocks, step):
        for i in range(EIGHT):
            blocks.paces[i] = np.float64(blocks.runs[i]) * rules.reach
        step_measured(plan, blocks, step, blocks.paces, g, followed[0], followed[0])
        return
    squares(g, sums)
    if plan.entry[row] >= 0:
        add_scaled(followed[FOLLOWED_TABLE + 1 + plan.entry[row]], blocks.scales, g)
    for lane in range(blocks.scales.size):
        sums[lane] *= np.float64(blocks.scales[lane]) * blocks.scales[lane]
        blocks.scales[lane] *= plan.weight[row]
    add_scaled(followed[FOLLOWED_TABLE if plan.entry[row] >= 0 else 1], blocks.scales, g)
    take_largest(sums, blocks.distances[LENGTH, step])


@piece
def open_followed_entry(plan, blocks, row):
    """Give an entry of x̃'s table its new weight in the sum, or empty it; before `_open_entry`."""
    entry, table = plan.entry[row], blocks.followed[FOLLOWED_TABLE:]
    blocks.shares[0] = plan.keeps[row] * plan.weight[row] - blocks.table_weights[entry]
    add_scaled(table[0], blocks.shares[:1], table[1 + entry])
    if plan.keeps[row] == 0:
        set_zero(table[1 + entry])


@piece
def _add_followed_table(rules, blocks, step):
    """Add the sum of x̃'s table to what it moves by, and note how long that is."""
    d, table, shares = blocks.followed[1], blocks.followed[FOLLOWED_TABLE:], blocks.shares
    if step % rules.refresh == 0:
        set_zero(table[0])
        for entry in range(blocks.table_weights.size):
            shares[0] = blocks.table_weights[entry]
            add_scaled(table[0], shares[:1], table[1 + entry])
    shares[0] = 1.0
    add_scaled(d, shares[:1], table[0])
    squares(d, blocks.distance_sums)
    take_largest(blocks.distance_sums, blocks.distances[LENGTH, step])
