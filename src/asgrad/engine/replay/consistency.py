# mypy: allow-untyped-defs
"""Kernels that measure the distance of the workers' views from x or the virtual iterate x̃.

A view is the model at which a worker computed. The kernels are selected per recipe and passed to
the replay loop, so a replay that does not measure views compiles none of them.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np

from asgrad.encoders.base import get_local_drift
from asgrad.engine.replay.buffers import VIRTUAL_TABLE, has_virtual_iterate
from asgrad.engine.replay.diagnostics import LARGEST, MEAN, MODEL, NOISE, NORM
from asgrad.engine.replay.fused_step import DIRECTION, GAP, ONE, OTHER, fused_pass
from asgrad.engine.replay.plan import USED
from asgrad.kernels import inlined, jitable, noinline
from asgrad.kernels.simd import SIMD_WIDTH, load, maximum, plus_product, store
from asgrad.kernels.vectors import add_scaled, repeat, set_zero
from asgrad.optimizers import SGD
from asgrad.optimizers.sgd import has_momentum
from asgrad.recipes import Parts

_NO_SCALARS = (0.0, 0.0, 0.0, False)


class ViewKernels(NamedTuple):
    """The kernels that measure views for one recipe; None if a kernel is not needed.

    Each takes (plan, rules, buffers, step, row, vector), with row −1 for a step's direction.
    """

    step: Any = None
    """Called with the direction before a step; returns True if it also took the step."""
    follow: Any = None
    """Called with a row's gradient before it is encoded."""
    own: Any = None
    """Called with the local model of a row's worker, if workers have local models."""


def select_view_kernels(parts: Parts) -> ViewKernels:
    """Return the kernels that measure views with the fewest passes over memory."""
    local = _record_local_view if get_local_drift(parts.encoder) else None
    if not has_virtual_iterate(parts):
        return ViewKernels(_sgd_step if parts.optimizer == SGD() else _measure_only, None, local)
    if parts.encoder is not None:
        return ViewKernels(_follow_gradients, _follow_gradient, local)
    if has_momentum(parts.optimizer):
        return ViewKernels(_momentum_step if parts.schedule is None else _scheduled_momentum_step)
    return ViewKernels(_follow_direction)


@inlined
def _measure_only(plan, rules, buffers, step, row, d):
    """Measure views against the model; the optimizer takes the step."""
    _measure_step(plan, rules, buffers, step, 0.0, d, None, None, None)
    return False


@inlined
def _sgd_step(plan, rules, buffers, step, row, d):
    """Take a plain SGD step and measure views against the model."""
    _measure_step(
        plan, rules, buffers, step, 0.0, d, buffers.models[plan.slot[step + 1]], None, None
    )
    return True


@inlined
def _momentum_step(plan, rules, buffers, step, row, d):
    """Take a momentum step and measure views; with a constant stepsize, x̃ follows from m."""
    m = buffers.optimizer_memory[0]
    _measure_step(plan, rules, buffers, step, 0.0, d, buffers.models[plan.slot[step + 1]], m, None)
    lag = _make_scalars(rules, 0.0, m)[1]
    for lane in range(d.shape[1]):
        buffers.distance_sums[GAP, lane] *= (lag * buffers.stepsizes[lane]) ** 2
    _record_max(buffers, GAP, MODEL, step)
    return True


@inlined
def _scheduled_momentum_step(plan, rules, buffers, step, row, d):
    """Take a momentum step, measure views and update the stored virtual iterate x̃."""
    m, x_new = buffers.optimizer_memory[0], buffers.models[plan.slot[step + 1]]
    _measure_step(plan, rules, buffers, step, rules.reach, d, x_new, m, buffers.virtual[0])
    _record_max(buffers, GAP, MODEL, step)
    return True


@inlined
def _follow_direction(plan, rules, buffers, step, row, d):
    """Move x̃ by the direction's total eventual effect; the optimizer takes the step."""
    _move_virtual(plan, rules, buffers, step, rules.reach, d)
    return False


@inlined
def _follow_gradients(plan, rules, buffers, step, row, d):
    """Move x̃ by the step's unencoded gradients, unless `_follow_gradient` already has.

    If workers have local models, also record the distance of each worker's last gradient from the
    step's gradient.
    """
    if _is_single_gradient(plan, rules, buffers, step):
        return False
    computed = buffers.virtual[1]
    for worker in range(buffers.encoder_memory.shape[0] if rules.local_drift != 0 else 0):
        _squared_distance(buffers, computed, buffers.encoder_memory[worker, 0])
        _record_max(buffers, ONE, NOISE, step)
    if buffers.table_weights.size > 0:
        _add_virtual_table(rules, buffers, step)
    _move_virtual(plan, rules, buffers, step, rules.reach, computed)
    set_zero(computed)
    return False


@inlined
def _record_local_view(plan, rules, buffers, step, row, view):
    """Record the distance of a worker's local model from x̃, or from x if x̃ is not stored."""
    is_stored = buffers.virtual.shape[0] > 0
    _squared_distance(
        buffers, buffers.virtual[0] if is_stored else buffers.models[plan.slot[step]], view
    )
    _record_view(plan, buffers, step, ONE, 1)
    return False


@inlined
def _follow_gradient(plan, rules, buffers, step, row, g):
    """Move x̃ by an unencoded gradient, or add the gradient to the step's sum.

    Also records the gradient's norm, scaled by the factor of the stepsize rule.
    """
    weight, entry, virtual = plan.weight[row], plan.entry[row], buffers.virtual
    if _is_single_gradient(plan, rules, buffers, step):
        _move_virtual(plan, rules, buffers, step, weight * rules.reach, g)
        return False
    sums, factors, has_factors = (
        buffers.distance_sums,
        buffers.tiled_factors,
        buffers.version_sum.shape[0] > 0,
    )
    if has_factors:  # otherwise the factors are 1 and `scales` holds the weight
        repeat(factors, buffers.scales)
    if entry >= 0:
        add_scaled(virtual[VIRTUAL_TABLE + 1 + entry], factors[: g.shape[1]], g)
    _add(buffers, virtual[VIRTUAL_TABLE if entry >= 0 else 1], weight, g)
    for lane in range(g.shape[1]):
        sums[DIRECTION, lane] *= np.float64(factors[lane]) * factors[lane]
    _record_max(buffers, DIRECTION, NORM, step)
    return False


@inlined
def _is_single_gradient(plan, rules, buffers, step):
    """Return True if a step has a single gradient that can move x̃ as soon as it is computed.

    The update then shares one pass with the measurement of its view.
    """
    row = plan.first_row[step]
    is_only = plan.first_row[step + 1] - row == 1 and plan.computes[row] == USED
    is_plain = buffers.version_sum.shape[0] == 0 and buffers.table_weights.size == 0
    return is_only and is_plain and rules.local_drift == 0 and plan.weight[row] != 0


@inlined
def _move_virtual(plan, rules, buffers, step, scale, d):
    """Move the virtual iterate along the direction `d`: x̃ −= γ · scale · d.

    Also records the distances from x̃ of the model and of the step's views (the models at which its
    gradients were computed).
    """
    _measure_step(plan, rules, buffers, step, scale, d, None, None, buffers.virtual[0])
    _record_max(buffers, GAP, MODEL, step)


@inlined
def _measure_step(plan, rules, buffers, step, scale, d, x_new, m, virtual):
    """Measure a step's views two at a time; the last pass also performs the updates."""
    x, view, end = buffers.models[plan.slot[step]], plan.first_view[step], plan.first_view[step + 1]
    if rules.local_drift != 0:  # local models are measured when they are computed
        view = end
    while end - view > 2:
        _measure_pair(plan, rules, buffers, step, view, m, virtual)
        view += 2
    one = buffers.models[plan.slot[plan.viewed[view]]] if view < end else x
    scalars, sums = _make_scalars(rules, scale, m), buffers.distance_sums
    if view + 1 < end:
        other = buffers.models[plan.slot[plan.viewed[view + 1]]]
        fused_pass(buffers.tiled_stepsizes, scalars, x, d, x_new, one, other, m, virtual, sums)
        _record_view(plan, buffers, step, OTHER, _count(plan, view + 1))
    else:
        fused_pass(buffers.tiled_stepsizes, scalars, x, d, x_new, one, None, m, virtual, sums)
    if view < end:
        _record_view(plan, buffers, step, ONE, _count(plan, view))
    # The norms of gradients that are summed before moving x̃ were recorded individually.
    is_sum = buffers.virtual.shape[0] == VIRTUAL_TABLE and not _is_single_gradient(
        plan, rules, buffers, step
    )
    if not is_sum:
        _record_max(buffers, DIRECTION, NORM, step)


@inlined
def _measure_pair(plan, rules, buffers, step, view, m, virtual):
    """Measure two views without updating anything."""
    x = buffers.models[plan.slot[step]]
    one, other = (
        buffers.models[plan.slot[plan.viewed[view]]],
        buffers.models[plan.slot[plan.viewed[view + 1]]],
    )
    if virtual is None:
        _measure(buffers, _make_scalars(rules, 0.0, m), x, one, other, m)
    else:
        _measure(buffers, _NO_SCALARS, virtual, one, other, None)
    _record_view(plan, buffers, step, ONE, _count(plan, view))
    _record_view(plan, buffers, step, OTHER, _count(plan, view + 1))


@noinline
def _measure(buffers, scalars, x, one, other, m):
    """Write the squared distances of two vectors from x (with `m`, from x̃) to the sums."""
    fused_pass(
        buffers.tiled_stepsizes, scalars, x, None, None, one, other, m, None, buffers.distance_sums
    )


@inlined
def _squared_distance(buffers, x, y):
    """Write ‖x − y‖² to row `ONE` of the sums."""
    _measure(buffers, _NO_SCALARS, x, y, None, None)


@noinline
def _add(buffers, total, weight, g):
    """Add weight · factor · g to `total`, per lane, and write ‖g‖² to the sums."""
    scalars = -np.float64(weight), 0.0, 0.0, False
    fused_pass(
        buffers.tiled_factors, scalars, g, g, None, None, None, None, total, buffers.distance_sums
    )


@inlined
def _make_scalars(rules, scale, m):
    """Return the scalar arguments of `fused_pass`.

    With momentum β, the model still lacks β^k/(1 − β) of a gradient that arrived k steps ago. With
    Nesterov momentum it lacks β times that.
    """
    if m is None:
        return np.float64(scale), 0.0, 0.0, False
    momentum, nesterov = rules.optimizer[0], rules.optimizer[1] != 0
    lag = momentum * rules.reach * (momentum if nesterov else 1.0)
    return np.float64(scale), lag, momentum, nesterov


@inlined
def _count(plan, view):
    """Return the number of gradients computed at a view."""
    return plan.n_viewed[view + 1] - plan.n_viewed[view]


@inlined
def _record_view(plan, buffers, step, which, count):
    """Record row `which` of the sums as the squared distance of `count` of a step's views."""
    total = plan.n_viewed[plan.first_view[step + 1]] - plan.n_viewed[plan.first_view[step]]
    sums, means = buffers.distance_sums[which], buffers.distances[MEAN, step]
    share, lane = 1.0 if count == total else count / total, 0
    while lane + SIMD_WIDTH <= means.size:
        store(means, lane, plus_product(load(means, lane), share, load(sums, lane)))
        lane += SIMD_WIDTH
    while lane < means.size:
        means[lane] += share * sums[lane]
        lane += 1
    _record_max(buffers, which, LARGEST, step)


@inlined
def _record_max(buffers, which, kind, step):
    """Update diagnostic `kind` of a step to its maximum with row `which` of the sums, per lane."""
    sums, maxima, lane = buffers.distance_sums[which], buffers.distances[kind, step], 0
    while lane + SIMD_WIDTH <= maxima.size:
        store(maxima, lane, maximum(load(maxima, lane), load(sums, lane)))
        lane += SIMD_WIDTH
    while lane < maxima.size:
        maxima[lane] = max(maxima[lane], sums[lane])
        lane += 1


@jitable
def open_virtual_entry(plan, buffers, row):
    """Reweight or empty an entry of the virtual iterate's gradient table, before `_open_entry`."""
    entry, table = plan.entry[row], buffers.virtual[VIRTUAL_TABLE:]
    buffers.shares[0] = plan.keeps[row] * plan.weight[row] - buffers.table_weights[entry]
    add_scaled(table[0], buffers.shares[:1], table[1 + entry])
    if plan.keeps[row] == 0:
        set_zero(table[1 + entry])


@inlined
def _add_virtual_table(rules, buffers, step):
    """Add the weighted sum of the stored gradients to the virtual iterate's next direction.

    The virtual iterate has a separate gradient table. Its sum is recomputed from the entries every
    `rules.refresh` steps.
    """
    table, shares = buffers.virtual[VIRTUAL_TABLE:], buffers.shares
    if step % rules.refresh == 0:
        set_zero(table[0])
        for entry in range(buffers.table_weights.size):
            shares[0] = buffers.table_weights[entry]
            add_scaled(table[0], shares[:1], table[1 + entry])
    shares[0] = 1.0
    add_scaled(buffers.virtual[1], shares[:1], table[0])
