"""What the walk calls to measure how far the models at which workers computed are from x or x̃.

These are kernels of their own, chosen by the recipe: a replay that measures nothing compiles none.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np

from asgrad.encoders.base import strays_of
from asgrad.engine.replay.buffers import VIRTUAL_TABLE, has_virtual_iterate
from asgrad.engine.replay.diagnostics import LARGEST, NORM, MEAN, MODEL, NOISE
from asgrad.engine.replay.fused_step import GAP, DIRECTION, ONE, OTHER, fused_pass
from asgrad.engine.replay.plan import USED
from asgrad.kernels import noinline, inlined, jitable
from asgrad.kernels.simd import SIMD_WIDTH, maximum, load, plus_product, store
from asgrad.kernels.vectors import add_scaled, repeat, set_zero
from asgrad.optimizers import SGD
from asgrad.optimizers.sgd import has_momentum
from asgrad.recipes import Parts

_NO_NUMBERS = (0.0, 0.0, 0.0, False)


class ViewKernels(NamedTuple):
    """The kernels that measure the views of a recipe; None where it needs none.

    Each takes (plan, rules, blocks, step, row, a block), the row −1 where the block is of none.
    """

    step: Any = None
    """Is shown the direction, before the step; says whether it has taken that on the way."""
    follow: Any = None
    """Is shown a row's gradient, before that is encoded."""
    own: Any = None
    """Is shown the own model of a row's worker, where workers have such."""


def select_view_kernels(parts: Parts) -> ViewKernels:
    """Return what measures views in as few passes over the numbers as there can be."""
    own = _note_own_view if strays_of(parts.encoder) else None
    if not has_virtual_iterate(parts):
        return ViewKernels(_descend if parts.optimizer == SGD() else _look, None, own)
    if parts.encoder is not None:
        return ViewKernels(_follow_gradients, _follow_gradient, own)
    if has_momentum(parts.optimizer):
        return ViewKernels(_speed if parts.schedule is None else _speed_beside)
    return ViewKernels(_follow_direction)


@inlined
def _look(plan, rules, blocks, step, row, d):
    """Measure views against the model, and leave the step to the optimizer."""
    _pass(plan, rules, blocks, step, 0.0, d, None, None, None)
    return False


@inlined
def _descend(plan, rules, blocks, step, row, d):
    """Take a plain step, and measure views against the model."""
    _pass(plan, rules, blocks, step, 0.0, d, blocks.models[plan.slot[step + 1]], None, None)
    return True


@inlined
def _speed(plan, rules, blocks, step, row, d):
    """Take a step with momentum, from which x̃ follows as long as the stepsize is the same."""
    m = blocks.optimizer_memory[0]
    _pass(plan, rules, blocks, step, 0.0, d, blocks.models[plan.slot[step + 1]], m, None)
    lag = _numbers(rules, 0.0, m)[1]
    for lane in range(d.shape[1]):
        blocks.distance_sums[GAP, lane] *= (lag * blocks.stepsizes[lane]) ** 2
    _note(blocks, GAP, MODEL, step)
    return True


@inlined
def _speed_beside(plan, rules, blocks, step, row, d):
    """Take a step with momentum, and move x̃ beside the model."""
    m, x_new = blocks.optimizer_memory[0], blocks.models[plan.slot[step + 1]]
    _pass(plan, rules, blocks, step, rules.reach, d, x_new, m, blocks.virtual[0])
    _note(blocks, GAP, MODEL, step)
    return True


@inlined
def _follow_direction(plan, rules, blocks, step, row, d):
    """Move x̃ by all that a direction brings in the end, and leave the step to the optimizer."""
    _follow(plan, rules, blocks, step, rules.reach, d)
    return False


@inlined
def _follow_gradients(plan, rules, blocks, step, row, d):
    """Move x̃ by the step's gradients as they were computed, unless it has moved at once.

    Workers with models of their own remember their last gradients: it is noted how far those are
    from the step's.
    """
    if _is_alone(plan, rules, blocks, step):
        return False
    computed = blocks.virtual[1]
    for worker in range(blocks.encoder_memory.shape[0] if rules.local_drift != 0 else 0):
        _apart(blocks, computed, blocks.encoder_memory[worker, 0])
        _note(blocks, ONE, NOISE, step)
    if blocks.table_weights.size > 0:
        _add_followed_table(rules, blocks, step)
    _follow(plan, rules, blocks, step, rules.reach, computed)
    set_zero(computed)
    return False


@inlined
def _note_own_view(plan, rules, blocks, step, row, view):
    """Note how far a worker's own model is from x̃, or where there is none from the model."""
    is_kept = blocks.virtual.shape[0] > 0
    _apart(blocks, blocks.virtual[0] if is_kept else blocks.models[plan.slot[step]], view)
    _note_view(plan, blocks, step, ONE, 1)
    return False


@inlined
def _follow_gradient(plan, rules, blocks, step, row, g):
    """Move x̃ by a gradient as it was computed, or add that to what x̃ will move by; note how long
    the factor of the stepsize rule makes it."""
    weight, entry, followed = plan.weight[row], plan.entry[row], blocks.virtual
    if _is_alone(plan, rules, blocks, step):
        _follow(plan, rules, blocks, step, weight * rules.reach, g)
        return False
    sums, paces, has_factors = blocks.distance_sums, blocks.paces, blocks.version_sum.shape[0] > 0
    if has_factors:  # else they are 1, and `scales` has the weight
        repeat(paces, blocks.scales)
    if entry >= 0:
        add_scaled(followed[VIRTUAL_TABLE + 1 + entry], paces[: g.shape[1]], g)
    _add(blocks, followed[VIRTUAL_TABLE if entry >= 0 else 1], weight, g)
    for lane in range(g.shape[1]):
        sums[DIRECTION, lane] *= np.float64(paces[lane]) * paces[lane]
    _note(blocks, DIRECTION, NORM, step)
    return False


@inlined
def _is_alone(plan, rules, blocks, step):
    """Say whether x̃ moves by a step's only gradient as soon as that is computed, in the pass in
    which its view is measured."""
    row = plan.first_row[step]
    is_only = plan.first_row[step + 1] - row == 1 and plan.computes[row] == USED
    is_plain = blocks.version_sum.shape[0] == 0 and blocks.table_weights.size == 0
    return is_only and is_plain and rules.local_drift == 0 and plan.weight[row] != 0


@inlined
def _follow(plan, rules, blocks, step, pace, d):
    """x̃ −= γ · pace · d, with the step's views and the model measured against it."""
    _pass(plan, rules, blocks, step, pace, d, None, None, blocks.virtual[0])
    _note(blocks, GAP, MODEL, step)


@inlined
def _pass(plan, rules, blocks, step, pace, d, x_new, m, followed):
    """Measure the views of a step, two at a time; with the last `fused_pass` does all the rest."""
    x, view, end = blocks.models[plan.slot[step]], plan.first_view[step], plan.first_view[step + 1]
    if rules.local_drift != 0:  # those are measured as they are made
        view = end
    while end - view > 2:
        _look_at_two(plan, rules, blocks, step, view, m, followed)
        view += 2
    one = blocks.models[plan.slot[plan.viewed[view]]] if view < end else x
    numbers, sums = _numbers(rules, pace, m), blocks.distance_sums
    if view + 1 < end:
        other = blocks.models[plan.slot[plan.viewed[view + 1]]]
        fused_pass(blocks.runs, numbers, x, d, x_new, one, other, m, followed, sums)
        _note_view(plan, blocks, step, OTHER, _count(plan, view + 1))
    else:
        fused_pass(blocks.runs, numbers, x, d, x_new, one, None, m, followed, sums)
    if view < end:
        _note_view(plan, blocks, step, ONE, _count(plan, view))
    # Of gradients that are added up before they move x̃, each has been noted.
    is_sum = blocks.virtual.shape[0] == VIRTUAL_TABLE and not _is_alone(plan, rules, blocks, step)
    if not is_sum:
        _note(blocks, DIRECTION, NORM, step)


@inlined
def _look_at_two(plan, rules, blocks, step, view, m, followed):
    """Measure two views, and change nothing."""
    x = blocks.models[plan.slot[step]]
    one, other = (
        blocks.models[plan.slot[plan.viewed[view]]],
        blocks.models[plan.slot[plan.viewed[view + 1]]],
    )
    if followed is None:
        _measure(blocks, _numbers(rules, 0.0, m), x, one, other, m)
    else:
        _measure(blocks, _NO_NUMBERS, followed, one, other, None)
    _note_view(plan, blocks, step, ONE, _count(plan, view))
    _note_view(plan, blocks, step, OTHER, _count(plan, view + 1))


@noinline
def _measure(blocks, numbers, x, one, other, m):
    """Leave in the sums how far two vectors are from x, or from the x̃ that `m` makes of it."""
    fused_pass(blocks.runs, numbers, x, None, None, one, other, m, None, blocks.distance_sums)


@inlined
def _apart(blocks, x, y):
    """Leave ‖x − y‖² in the sums, as `ONE`."""
    _measure(blocks, _NO_NUMBERS, x, y, None, None)


@noinline
def _add(blocks, total, weight, g):
    """total += weight · g times the paces of the lanes; ‖g‖² is left in the sums."""
    numbers = -np.float64(weight), 0.0, 0.0, False
    fused_pass(blocks.paces, numbers, g, g, None, None, None, None, total, blocks.distance_sums)


@inlined
def _numbers(rules, pace, m):
    """Return those of `fused_pass`. Of a gradient that came k steps ago the model lacks β^k/(1 − β),
    with Nesterov's momentum β times that."""
    if m is None:
        return np.float64(pace), 0.0, 0.0, False
    momentum, looks_ahead = rules.optimizer[0], rules.optimizer[1] != 0
    lag = momentum * rules.reach * (momentum if looks_ahead else 1.0)
    return np.float64(pace), lag, momentum, looks_ahead


@inlined
def _count(plan, view):
    """Return how many gradients were taken at a view."""
    return plan.n_viewed[view + 1] - plan.n_viewed[view]


@inlined
def _note_view(plan, blocks, step, which, count):
    """Note a sum as the square of how far so many of a step's views are."""
    total = plan.n_viewed[plan.first_view[step + 1]] - plan.n_viewed[plan.first_view[step]]
    sums, means = blocks.distance_sums[which], blocks.distances[MEAN, step]
    share, lane = 1.0 if count == total else count / total, 0
    while lane + SIMD_WIDTH <= means.size:
        store(means, lane, plus_product(load(means, lane), share, load(sums, lane)))
        lane += SIMD_WIDTH
    while lane < means.size:
        means[lane] += share * sums[lane]
        lane += 1
    _note(blocks, which, LARGEST, step)


@inlined
def _note(blocks, which, what, step):
    """Keep a sum as what is measured of a step, lane by lane, unless that is more already."""
    sums, found, lane = blocks.distance_sums[which], blocks.distances[what, step], 0
    while lane + SIMD_WIDTH <= found.size:
        store(found, lane, maximum(load(found, lane), load(sums, lane)))
        lane += SIMD_WIDTH
    while lane < found.size:
        found[lane] = max(found[lane], sums[lane])
        lane += 1


@jitable
def open_virtual_entry(plan, blocks, row):
    """Give an entry of x̃'s table its new weight in the sum, or empty it; before `_open_entry`."""
    entry, table = plan.entry[row], blocks.virtual[VIRTUAL_TABLE:]
    blocks.shares[0] = plan.keeps[row] * plan.weight[row] - blocks.table_weights[entry]
    add_scaled(table[0], blocks.shares[:1], table[1 + entry])
    if plan.keeps[row] == 0:
        set_zero(table[1 + entry])


@inlined
def _add_followed_table(rules, blocks, step):
    """Add the sum of x̃'s table to what it moves by."""
    table, shares = blocks.virtual[VIRTUAL_TABLE:], blocks.shares
    if step % rules.refresh == 0:
        set_zero(table[0])
        for entry in range(blocks.table_weights.size):
            shares[0] = blocks.table_weights[entry]
            add_scaled(table[0], shares[:1], table[1 + entry])
    shares[0] = 1.0
    add_scaled(blocks.virtual[1], shares[:1], table[0])
