"""The numbers of a run without a server: a model for every worker, mixed as the trace says.

The same source runs as plain Python when the problem is a plain Python class.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import cache
from typing import Any, NamedTuple

import numba
import numpy as np
from numba import typeof, types

from asgrad.encoders.base import encoder_type
from asgrad.engine.replay.diagnostics import LARGEST, NORM, MEAN
from asgrad.engine.replay.gossip_plan import NodePlan
from asgrad.engine.replay.loop import EVALUATION, PAUSE, STEP, ACTIVE_SIDE, take_snapshot
from asgrad.gossip.base import rule_type
from asgrad.kernels import (
    KernelPointer,
    KernelPointerType,
    noinline,
    check_user_kernels,
    compiled,
    entry_point,
    inlined,
    jitable,
)
from asgrad.kernels.struct_ref import StructRef, struct_ref_type
from asgrad.kernels.vectors import (
    add_scaled,
    copy_columns,
    flattened,
    set_zero,
    squared_norms,
    squared_distances,
)
from asgrad.problems.base import Packed, gradient_type
from asgrad.schedules.base import SCHEDULE


class NodeRules(NamedTuple):
    """What a method says."""

    numbers: np.ndarray
    """float64, for its rule."""
    schedule: np.ndarray
    """float64, for its schedule."""
    schedules: bool
    """Whether there is one."""
    turns: int
    """Rounds a step."""
    period: int
    """Nodes talk in every so-many-th round."""
    rests: bool
    tells_late: bool
    tells_changes: bool
    adds_up: bool
    plain: bool
    """Whether its rule is `plain_step`."""
    encoder: np.ndarray
    """float64, for the encoder of what is told."""


class NodeCalls(NamedTuple):
    """The kernels that the walk calls: functions, or the addresses of compiled ones."""

    gradient: Any
    rule: Any
    schedule: Any
    encoder: Any


class NodeBuffers(NamedTuple):
    """The numbers of some lanes; most arrays end with the axis of the lanes."""

    gammas: np.ndarray
    stepsizes: np.ndarray
    down: np.ndarray
    """−γ of every lane in the step at hand."""
    weights: np.ndarray
    """The entries of the matrices."""
    messages: np.ndarray
    """(2, n_workers, n_told, dim, lanes): what nodes tell, and room for what they will."""
    own: np.ndarray
    """(n_workers, n_own, dim, lanes)."""
    gradient: np.ndarray
    """(dim, lanes)."""
    models: np.ndarray
    """(1, dim, lanes): the mean of the models."""
    distances: np.ndarray
    """As in `Blocks`."""
    distance_sums: np.ndarray
    """Likewise."""
    snapshots: np.ndarray
    """(dim, n_columns)."""
    scratch: np.ndarray
    picks: np.ndarray
    encoder_scratch: np.ndarray


class NodeRound(NamedTuple):
    """One node's part of a round, or a meeting; all but the moment are integers."""

    node: int
    step: int
    number: int
    """Which round of its step it is."""
    draw: int
    n_used: int
    """How many gradients the steps before have used."""
    side: int
    """Which half of what is told holds what was told last."""
    matrix: int = 0
    other: int = -1
    """Whom the node meets, −1 where there are rounds."""
    moment: float = math.nan
    """When the step is taken; in rounds nobody knows."""


def gossip_replay_loop(calls, data, key, plan, rules, blocks, cursor):
    """Go on until the snapshots are full, for cursor[PAUSE] steps, or to the end.

    x̄, the mean over the nodes, is what is evaluated.
    """
    n_steps = plan.matrix.size
    pause_at = cursor[STEP] + cursor[PAUSE]
    n_evaluated, measures = plan.evaluated.size, blocks.distances.shape[1] > 0
    while True:
        step = cursor[STEP]
        ends = step == n_steps or step >= pause_at
        due = cursor[EVALUATION] < n_evaluated and plan.evaluated[cursor[EVALUATION]] == step
        models = blocks.own if rules.tells_changes else blocks.messages[cursor[ACTIVE_SIDE]]
        if ends or due or measures:
            _average(models, plan, step, blocks.models[0])
        if not take_snapshot(plan, blocks, cursor, blocks.models[0]) or ends:
            return
        if measures:
            _measure(blocks, models, plan, step)
        _set_stepsizes(calls, rules, blocks, step, plan.moment[step], plan.n_used[step])
        if plan.other.size > 0:
            _meet(calls, data, key, plan, rules, blocks, step)
        else:
            for turn in range(rules.turns):
                _pass_round(calls, data, key, plan, rules, blocks, cursor, step, turn)
        cursor[STEP] = step + 1


@jitable
def _set_stepsizes(calls, rules, blocks, step, moment, n_used):
    """Set every lane's stepsize in a step."""
    factor = 1.0
    if rules.schedules:
        factor = calls.schedule(rules.schedule, step, moment, n_used)
    for lane in range(blocks.gammas.size):
        blocks.stepsizes[lane] = np.float64(factor) * blocks.gammas[lane]  # as in `walk`
        blocks.down[lane] = -blocks.stepsizes[lane]


@jitable
def _take(calls, data, key, rules, blocks, step, told, node, draw):
    """Compute a node's gradient at its model."""
    x = blocks.own[node, 0] if rules.rests else told[node, 0]
    calls.gradient(
        data.values, data.indices, data.layout, x, node, draw, key, blocks.gradient,
        blocks.scratch, blocks.picks,
    )  # fmt: skip
    if blocks.distances.shape[1] > 0:
        _note_length(blocks, step)


@jitable
def _prepare(calls, rules, blocks, told, node, turn):
    """Make what a node tells that needs its gradient first."""
    calls.rule(
        rules.numbers, turn, rules.turns, blocks.down, told[node], told[node], blocks.own[node],
        blocks.gradient,
    )  # fmt: skip


@jitable
def _listen(calls, key, plan, rules, blocks, told, mixed, place):
    """Mix what a node has with what its neighbours have, and make of it what it tells next."""
    matrix, node, draw, turn = place
    row, g = matrix * (told.shape[0] + 1) + node, blocks.gradient
    if rules.adds_up:
        _draw_near(
            plan.column, blocks.weights, plan.first[row], plan.first[row + 1], told, node,
            mixed[node, 0], blocks.own[node, 0],
        )  # fmt: skip
        return
    steps = rules.plain and not rules.tells_late
    _mix(
        plan.column, blocks.weights, plan.first[row], plan.first[row + 1], told, mixed[node],
        steps, blocks.down, g,
    )  # fmt: skip
    if steps:
        return
    if rules.tells_late:
        return
    calls.rule(
        rules.numbers, turn, rules.turns, blocks.down, told[node], mixed[node], blocks.own[node], g
    )
    if rules.tells_changes:
        nothing = blocks.own[node, :0]
        calls.encoder(rules.encoder, g, node, draw, key, nothing, blocks.encoder_scratch)
        _grow(told[node, 0], g, mixed[node, 0])


@jitable
def _pass_round(calls, data, key, plan, rules, blocks, cursor, step, turn):
    """Let every node compute, and mix what it has with what its neighbours have."""
    told, mixed = blocks.messages[cursor[ACTIVE_SIDE]], blocks.messages[1 - cursor[ACTIVE_SIDE]]
    n_workers, draw, matrix = told.shape[0], step * rules.turns + turn, plan.matrix[step]
    if rules.tells_late:
        for node in range(n_workers):
            if not _is_away(plan, node, step):
                _take(calls, data, key, rules, blocks, step, told, node, draw)
                _prepare(calls, rules, blocks, told, node, turn)
        if matrix < 0:
            return
    for node in range(n_workers):
        if _is_away(plan, node, step):
            for vector in range(told.shape[1]):
                copy_columns(mixed[node, vector], 0, told[node, vector])
            continue
        if not rules.tells_late:
            _take(calls, data, key, rules, blocks, step, told, node, draw)
        _listen(calls, key, plan, rules, blocks, told, mixed, (matrix, node, draw, turn))
    cursor[ACTIVE_SIDE] = 1 - cursor[ACTIVE_SIDE]


@jitable
def _meet(calls, data, key, plan, rules, blocks, step):
    """Let a node compute, and meet another."""
    node = plan.matrix[step]
    _take(calls, data, key, rules, blocks, step, blocks.messages[0], node, plan.draw[step])
    _agree(calls, rules, blocks, node, plan.other[step])


@jitable
def _agree(calls, rules, blocks, node, other):
    """Let a node and the one it meets take their mean; then it steps, and looks at its model."""
    one, two, own = blocks.messages[0, node], blocks.messages[0, other], blocks.own[node]
    if other != node:
        _take_mean(one, two)
    calls.rule(rules.numbers, 0, 1, blocks.down, one, one, own, blocks.gradient)
    copy_columns(own[0], 0, one[0])


def node_compute(calls, data, key, plan, rules, blocks, turn):
    """Do a node's part of a round up to where it needs its neighbours, in a thread of its own.

    The pieces are those of a replay, in their order for each node, hence the bits.
    """
    told = blocks.messages[turn.side]
    _take(calls, data, key, rules, blocks, 0, told, turn.node, turn.draw)
    if rules.tells_late:
        _set_stepsizes(calls, rules, blocks, turn.step, turn.moment, turn.n_used)
        _prepare(calls, rules, blocks, told, turn.node, turn.number)


def node_mix(calls, data, key, plan, rules, blocks, turn):
    """Do the rest of it, once they have told what they have; or meet one of them."""
    told, mixed = blocks.messages[turn.side], blocks.messages[1 - turn.side]
    _set_stepsizes(calls, rules, blocks, turn.step, turn.moment, turn.n_used)
    if turn.other >= 0:
        _agree(calls, rules, blocks, turn.node, turn.other)
    else:
        place = turn.matrix, turn.node, turn.draw, turn.number
        _listen(calls, key, plan, rules, blocks, told, mixed, place)


@noinline
def _grow(told, change, out):
    """out = told + change."""
    size = out.size
    flat, known, new = flattened(out), flattened(told), flattened(change)
    for i in range(size):
        flat[i] = known[i] + new[i]


@inlined
def _mix(column, weights, first, end, told, out, steps, down, g):
    """out = Σ W_ij told_j over the entries of a row, in their order; of the model, if it `steps`,
    less γ g."""
    flat = flattened(out)
    if end - first == 3:  # a ring's node, in one pass in place of three
        one, two = flattened(told[column[first]]), flattened(told[column[first + 1]])
        three = flattened(told[column[first + 2]])
        if steps and down.size == 1:
            _add_three_and_step(flat, weights[first:], one, two, three, down[0], flattened(g))
            return
        _add_three(flat, weights[first:], one, two, three)
    else:
        _multiply(flat, weights[first], flattened(told[column[first]]))
        for entry in range(first + 1, end):
            _add(flat, weights[entry], flattened(told[column[entry]]))
    if steps:
        add_scaled(out[0], down, g)


@inlined
def _draw_near(column, weights, first, end, told, node, out, total):
    """out = told_i + Σ W_ij (told_j − told_i); what is added to a model, `total` grows by as well.

    What one node gains here another loses, to the bit. Of Σ W_ij told_j rounding would leave the
    mean some last digits of the models, and a node that adds such sums up would never be rid of it.
    """
    mine, change, sums = flattened(told[node, 0]), flattened(out), flattened(total)
    set_zero(out)
    for entry in range(first, end):
        if column[entry] != node:
            its = flattened(told[column[entry], 0])
            for i in range(change.size):
                change[i] += weights[entry] * (its[i] - mine[i])
    for i in range(change.size):
        sums[i] += change[i]
        change[i] += mine[i]


@inlined
def _add_three(out, w, x, y, z):
    """out = (w_0 x + w_1 y) + w_2 z, with the bits of one after the other."""
    w_x, w_y, w_z = w[0], w[1], w[2]
    for i in range(out.size):
        out[i] = (w_x * x[i] + w_y * y[i]) + w_z * z[i]


@inlined
def _add_three_and_step(out, w, x, y, z, down, g):
    """The same, and down g: with many nodes it is memory that takes time."""
    w_x, w_y, w_z = w[0], w[1], w[2]
    for i in range(out.size):
        out[i] = ((w_x * x[i] + w_y * y[i]) + w_z * z[i]) + down * g[i]


@inlined
def _multiply(out, w, x):
    """out = w x."""
    for i in range(out.size):
        out[i] = w * x[i]


@inlined
def _add(out, w, x):
    """out += w x."""
    for i in range(out.size):
        out[i] += w * x[i]


@noinline
def _take_mean(one, other):
    """Both become their mean."""
    size = one.size
    flat, its = flattened(one), flattened(other)
    for i in range(size):
        flat[i] = 0.5 * flat[i] + 0.5 * its[i]
        its[i] = flat[i]


@inlined
def _is_away(plan, node, step):
    """Say whether a node has no part in a step, and so no x_{step + 1}; x_0 all have."""
    if plan.absence.size == 0:
        return False
    low, high = plan.absence[node], plan.absence[node + 1]
    first = low
    while low < high:  # the first absence that begins later
        middle = (low + high) // 2
        if plan.left[middle] <= step:
            low = middle + 1
        else:
            high = middle
    return low > first and step < plan.back[low - 1]


@inlined
def _count(plan, n_nodes, step):
    """Return how many nodes have a model x_step."""
    count = 0
    for node in range(n_nodes):
        count += not _is_away(plan, node, step - 1)
    return count


@noinline
def _average(told, plan, step, mean):
    """mean = Σ x_i/n over the n nodes that are there, in their order."""
    set_zero(mean)
    size, count = mean.size, _count(plan, told.shape[0], step)
    flat = flattened(mean)
    for node in range(told.shape[0]):
        if not _is_away(plan, node, step - 1):
            x = flattened(told[node, 0])
            for i in range(size):
                flat[i] += x[i]
    if count > 1:
        for i in range(size):
            flat[i] /= count


@noinline
def _note_length(blocks, step):
    """Note how long the longest gradient of a step is, squared."""
    sums, longest = blocks.distance_sums, blocks.distances[NORM, step]
    squared_norms(blocks.gradient, sums)
    for lane in range(longest.size):
        longest[lane] = max(longest[lane], sums[lane])


@noinline
def _measure(blocks, told, plan, step):
    """Note how far the models are from their mean, squared: the largest, and the mean."""
    n_there, sums = _count(plan, told.shape[0], step), blocks.distance_sums
    farthest, means = blocks.distances[LARGEST, step], blocks.distances[MEAN, step]
    for node in range(told.shape[0]):
        if _is_away(plan, node, step - 1):
            continue
        squared_distances(told[node, 0], blocks.models[0], sums)
        for lane in range(means.size):
            farthest[lane] = max(farthest[lane], sums[lane])
            means[lane] += sums[lane] / n_there


def _kinds(dtype: str) -> NodeCalls:
    """Return the signatures of what the walk calls."""
    f = numba.from_dtype(np.dtype(dtype))
    return NodeCalls(gradient_type(f), rule_type(f), SCHEDULE, encoder_type(f))


def bind_node_calls(calls: NodeCalls, dtype: str) -> NodeCalls:
    """Return what the compiled walk calls."""
    kinds = zip(calls, _kinds(dtype), strict=True)
    return NodeCalls(*(KernelPointer(call, kind) if call else 0 for call, kind in kinds))


def check_node_calls(calls: NodeCalls, dtype: str) -> NodeCalls:
    """Return what plain Python calls; refuse what Numba would not compile there."""
    check_user_kernels(calls, _kinds(dtype))
    return calls


@cache
def compile_gossip_loop(dtype: str) -> Callable[..., None]:
    """Return `gossip_replay_loop` compiled for floats of `dtype`, as its bare entry point."""
    return _made(gossip_replay_loop, dtype, types.int64[::1])


@cache
def compile_node_phases(dtype: str) -> tuple[Callable[..., None], Callable[..., None]]:
    """Return `node_compute` and `node_mix`, likewise."""
    turn = typeof(NodeRound(0, 0, 0, 0, 0, 0, moment=0.0))
    return _made(node_compute, dtype, turn), _made(node_mix, dtype, turn)


def _made(function: Callable[..., None], dtype: str, last: Any) -> Callable[..., None]:
    """Return a loop or a part of it, whose last argument is of this type, as machine code."""
    i8, f8 = np.zeros(1, np.int64), np.zeros(1)
    one, two, three, four, five = (np.zeros((1,) * axes, dtype) for axes in range(1, 6))
    blocks = NodeBuffers(
        one, one, one, one, five, four, two, three, np.zeros((1, 1, 1)), f8, two, one, i8, i8
    )
    signature = types.void(
        StructRef(types.NamedTuple([KernelPointerType(kind) for kind in _kinds(dtype)], NodeCalls)),
        struct_ref_type(Packed(one, np.zeros(1, np.int32), i8)),
        types.int64,
        struct_ref_type(NodePlan(i8, i8, i8, i8, i8, i8, f8, i8, i8, i8, i8)),
        struct_ref_type(NodeRules(f8, f8, False, 1, 1, False, False, False, False, False, f8)),
        struct_ref_type(blocks),
        last,
    )
    return entry_point(compiled(signature)(function), signature)
