# mypy: allow-untyped-defs
"""The replay loop of decentralized methods: one model per node, mixed as the trace specifies.

The same source runs as plain Python if the problem is written in plain Python. Training calls the
same helpers in the same order for each node, so its results match a replay bit for bit.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import cache
from typing import Any, NamedTuple

import numba
import numpy as np
from numba import typeof, types

from asgrad.engine.replay.averaging import update_average
from asgrad.engine.replay.diagnostics import LARGEST, MEAN, NORM
from asgrad.engine.replay.gossip_mixing import (
    add_change,
    average_pair,
    mix_differences,
    mix_messages,
)
from asgrad.engine.replay.gossip_plan import NodePlan
from asgrad.engine.replay.loop import ACTIVE_SIDE, EVALUATION, PAUSE, STEP, queue_model
from asgrad.kernels import check_user_kernels, compiled, entry_point, inlined, jitable, noinline
from asgrad.kernels.struct_ref import kernel_pointers, pointer_tuple_type, struct_ref_type
from asgrad.kernels.vectors import (
    copy_columns,
    flattened,
    set_zero,
    squared_distances,
    squared_norms,
)
from asgrad.methods.gossip.base import rule_type
from asgrad.methods.parts.encoders.base import encoder_type
from asgrad.methods.parts.schedules.base import SCHEDULE
from asgrad.problems.base import Packed
from asgrad.problems.kernel_signatures import gradient_type


class NodeParameters(NamedTuple):
    """The options of the gossip replay loop; the flags mirror the attributes of `Gossip`."""

    rule: np.ndarray
    """float64 parameters of the update rule."""
    schedule: np.ndarray
    """float64 parameters of the stepsize schedule."""
    schedules: bool
    """Whether there is a schedule."""
    turns: int
    """Number of rounds per step."""
    period: int
    """Nodes communicate once in this many rounds."""
    exchanges: int
    """Number of consecutive exchanges per communication."""
    rests: bool
    sends_last: bool
    tells_changes: bool
    adds_up: bool
    sequential: bool
    plain: bool
    """Whether the update rule is `plain_step`."""
    encoder: np.ndarray
    """float64 parameters of the message encoder."""


class NodeCalls(NamedTuple):
    """The kernels that the loop calls: functions, or pointers to their compiled versions."""

    gradient: Any
    rule: Any
    schedule: Any
    encoder: Any


class NodeBuffers(NamedTuple):
    """The working arrays of a decentralized replay.

    The last axis of most arrays is the lane, one of the (stepsize, seed) pairs that are computed
    together.
    """

    gammas: np.ndarray
    stepsizes: np.ndarray
    minus_gamma: np.ndarray
    """−γ of each lane in the current step."""
    weights: np.ndarray
    """Nonzero values of the mixing matrices."""
    messages: np.ndarray
    """Double buffer of current and next messages, (2, n_workers, n_sent, dim, lanes)."""
    private: np.ndarray
    """Private vectors of each node, (n_workers, n_own, dim, lanes)."""
    gradient: np.ndarray
    """One node's gradient, (dim, lanes)."""
    models: np.ndarray
    """Mean of the models, (1, dim, lanes)."""
    distances: np.ndarray
    """Squared distances, as in `ReplayBuffers`."""
    distance_sums: np.ndarray
    """Scratch buffer for the distances."""
    snapshots: np.ndarray
    """Models queued for evaluation, (dim, n_columns)."""
    scratch: np.ndarray
    picks: np.ndarray
    """Integer scratch buffer in which the problem's kernels draw the indices of a minibatch."""
    encoder_scratch: np.ndarray
    average: np.ndarray
    """Average of the mean model over the steps, as in `ReplayBuffers`."""


class NodeRound(NamedTuple):
    """Identifies the round or pairwise exchange that one node is executing in gossip training."""

    node: int
    step: int
    number: int
    """Index of the round within its step."""
    draw: int
    n_used: int
    """Number of gradients used by earlier steps."""
    side: int
    """Index of the half of `NodeBuffers.messages` that holds the latest messages."""
    matrix: int = 0
    other: int = -1
    """The node's partner, or −1 for a round-based method."""
    time: float = math.nan
    """Time of the step in seconds; NaN in rounds, where it is not known yet."""


def gossip_replay_loop(calls, data, key, plan, params, buffers, cursor):
    """Replay the next steps of a gossip method, and queue the mean model x̄ for evaluation.

    The loop returns after cursor[PAUSE] steps, when the snapshot buffer is full, or at the plan's
    end.
    """
    n_steps = plan.matrix.size
    resumed_at, pause_at = cursor[STEP], cursor[STEP] + cursor[PAUSE]
    n_evaluated, measures = plan.evaluated.size, buffers.distances.shape[1] > 0
    while True:
        step = cursor[STEP]
        ends = step == n_steps or step >= pause_at
        due = cursor[EVALUATION] < n_evaluated and plan.evaluated[cursor[EVALUATION]] == step
        models = buffers.private if params.tells_changes else buffers.messages[cursor[ACTIVE_SIDE]]
        averages = buffers.average.shape[0] > 0 and step > resumed_at  # once per step
        if ends or due or measures or averages:
            _average(models, plan, step, buffers.models[0])
        if averages:
            update_average(buffers.average, buffers.models[0], step)
        if not queue_model(plan, buffers, cursor, buffers.models[0]) or ends:
            return
        if measures:
            _record_consensus_error(buffers, models, plan, step)
        _set_stepsizes(calls, params, buffers, step, plan.step_times[step], plan.n_used[step])
        if plan.partner.size > 0:
            _run_pair(calls, data, key, plan, params, buffers, step)
        else:
            for turn in range(params.turns):
                _run_round(calls, data, key, plan, params, buffers, cursor, step, turn)
        cursor[STEP] = step + 1


@jitable
def _set_stepsizes(calls, params, buffers, step, timestamp, n_used):
    """Set the stepsizes of `step`: the base stepsizes times the factor of the schedule, if any."""
    factor = 1.0
    if params.schedules:
        factor = calls.schedule(params.schedule, step, timestamp, n_used)
    for lane in range(buffers.gammas.size):
        buffers.stepsizes[lane] = np.float64(factor) * buffers.gammas[lane]  # as in `replay_loop`
        buffers.minus_gamma[lane] = -buffers.stepsizes[lane]


@jitable
def _compute_gradient(calls, data, key, params, buffers, step, messages, node, draw):
    """Compute a node's stochastic gradient at its own model into `buffers.gradient`."""
    x = buffers.private[node, 0] if params.rests else messages[node, 0]
    calls.gradient(
        data.values, data.indices, data.layout, x, node, draw, key, buffers.gradient,
        buffers.scratch, buffers.picks,
    )  # fmt: skip
    if buffers.distances.shape[1] > 0:
        _record_gradient_norm(buffers, step)


@jitable
def _prepare_message(calls, params, buffers, messages, node, turn):
    """Compute a node's message, for methods whose message depends on the gradient."""
    calls.rule(
        params.rule, turn, params.turns, buffers.minus_gamma, messages[node], messages[node],
        buffers.private[node], buffers.gradient,
    )  # fmt: skip


@jitable
def _mix_and_update(calls, key, plan, params, buffers, messages, mixed, position):
    """Mix a node's vectors with its neighbors' messages and compute its next message."""
    matrix, node, draw, turn = position
    row, g = matrix * (messages.shape[0] + 1) + node, buffers.gradient
    if params.adds_up:
        mix_differences(
            plan.column, buffers.weights, plan.first[row], plan.first[row + 1], messages, node,
            mixed[node, 0], buffers.private[node, 0],
        )  # fmt: skip
        return
    takes_step = params.plain and not params.sends_last
    mix_messages(
        plan.column, buffers.weights, plan.first[row], plan.first[row + 1], messages, mixed[node],
        takes_step, buffers.minus_gamma, g,
    )  # fmt: skip
    if takes_step:
        return
    if params.sends_last:
        if not params.sequential:
            return
        turn += 1  # the first exchange belongs to the step's last round, n_turns − 1
    calls.rule(
        params.rule, turn, params.turns, buffers.minus_gamma, messages[node], mixed[node],
        buffers.private[node], g,
    )  # fmt: skip
    if params.tells_changes:
        no_state = buffers.private[node, :0]
        calls.encoder(params.encoder, g, node, draw, key, no_state, buffers.encoder_scratch)
        add_change(messages[node, 0], g, mixed[node, 0])


@jitable
def _run_round(calls, data, key, plan, params, buffers, cursor, step, turn):
    """Run one round: every online node computes a gradient and mixes with its neighbors."""
    messages, mixed = (
        buffers.messages[cursor[ACTIVE_SIDE]], buffers.messages[1 - cursor[ACTIVE_SIDE]]
    )  # fmt: skip
    n_workers, draw, matrix = messages.shape[0], step * params.turns + turn, plan.matrix[step]
    if params.sends_last:
        for node in range(n_workers):
            if not _is_offline(plan, node, step):
                _compute_gradient(calls, data, key, params, buffers, step, messages, node, draw)
                _prepare_message(calls, params, buffers, messages, node, turn)
        if matrix < 0 or (params.sequential and turn + 1 < params.turns):
            return
    for node in range(n_workers):
        if _is_offline(plan, node, step):
            for vector in range(messages.shape[1]):
                copy_columns(mixed[node, vector], 0, messages[node, vector])
            continue
        if not params.sends_last:
            _compute_gradient(calls, data, key, params, buffers, step, messages, node, draw)
        _mix_and_update(
            calls, key, plan, params, buffers, messages, mixed, (matrix, node, draw, turn)
        )
    cursor[ACTIVE_SIDE] = 1 - cursor[ACTIVE_SIDE]
    for number in range(turn + 1, turn + params.exchanges):
        messages, mixed = mixed, messages
        for node in range(n_workers):
            _mix_and_update(
                calls, key, plan, params, buffers, messages, mixed, (matrix, node, draw, number)
            )
        cursor[ACTIVE_SIDE] = 1 - cursor[ACTIVE_SIDE]


@jitable
def _run_pair(calls, data, key, plan, params, buffers, step):
    """Run one pairwise step: a node computes a gradient and averages with its partner."""
    node = plan.matrix[step]
    _compute_gradient(
        calls, data, key, params, buffers, step, buffers.messages[0], node, plan.draw[step]
    )
    _average_and_step(calls, params, buffers, node, plan.partner[step])


@jitable
def _average_and_step(calls, params, buffers, node, partner):
    """Average the models of two nodes; `node` then takes a step and reads its new model."""
    model, partner_model, private = (
        buffers.messages[0, node],
        buffers.messages[0, partner],
        buffers.private[node],
    )
    if partner != node:
        average_pair(model, partner_model)
    calls.rule(params.rule, 0, 1, buffers.minus_gamma, model, model, private, buffers.gradient)
    copy_columns(private[0], 0, model[0])


def node_compute(calls, data, key, plan, params, buffers, position):
    """Compute a node's gradient: the first phase of its round in gossip training.

    This phase needs no messages from the node's neighbors.
    """
    messages = buffers.messages[position.side]
    _compute_gradient(calls, data, key, params, buffers, 0, messages, position.node, position.draw)
    if params.sends_last:
        _set_stepsizes(calls, params, buffers, position.step, position.time, position.n_used)
        _prepare_message(calls, params, buffers, messages, position.node, position.number)


def node_mix(calls, data, key, plan, params, buffers, position):
    """Mix a node's model with its neighbors' messages, or with its partner's model, and update it.

    This is the second phase of a round in gossip training, after `node_compute`.
    """
    messages, mixed = buffers.messages[position.side], buffers.messages[1 - position.side]
    _set_stepsizes(calls, params, buffers, position.step, position.time, position.n_used)
    if position.other >= 0:
        _average_and_step(calls, params, buffers, position.node, position.other)
    else:
        indices = position.matrix, position.node, position.draw, position.number
        _mix_and_update(calls, key, plan, params, buffers, messages, mixed, indices)


@inlined
def _is_offline(plan, node, step):
    """Return True if a node is offline in `step`, and so has no model x_{step + 1}.

    Step −1 gives False, because every node has x_0.
    """
    if plan.first_absence.size == 0:
        return False
    low, high = plan.first_absence[node], plan.first_absence[node + 1]
    first = low
    while low < high:  # binary search for the first absence that starts later
        middle = (low + high) // 2
        if plan.absence_begin[middle] <= step:
            low = middle + 1
        else:
            high = middle
    return low > first and step < plan.absence_end[low - 1]


@inlined
def _count_online(plan, n_nodes, step):
    """Return the number of nodes that were online in the step that created the models x_step."""
    count = 0
    for node in range(n_nodes):
        count += not _is_offline(plan, node, step - 1)
    return count


@noinline
def _average(messages, plan, step, mean):
    """Write the mean of the online nodes' models to `mean`, summing in node order."""
    set_zero(mean)
    size, count = mean.size, _count_online(plan, messages.shape[0], step)
    flat = flattened(mean)
    for node in range(messages.shape[0]):
        if not _is_offline(plan, node, step - 1):
            x = flattened(messages[node, 0])
            for i in range(size):
                flat[i] += x[i]
    if count > 1:
        for i in range(size):
            flat[i] /= count


@noinline
def _record_gradient_norm(buffers, step):
    """Update a step's largest squared gradient norm with the gradient in `buffers.gradient`."""
    sums, longest = buffers.distance_sums, buffers.distances[NORM, step]
    squared_norms(buffers.gradient, sums)
    for lane in range(longest.size):
        longest[lane] = max(longest[lane], sums[lane])


@noinline
def _record_consensus_error(buffers, messages, plan, step):
    """Record the maximum and the mean of the squared distances of the models from their mean."""
    n_online, sums = _count_online(plan, messages.shape[0], step), buffers.distance_sums
    farthest, means = buffers.distances[LARGEST, step], buffers.distances[MEAN, step]
    for node in range(messages.shape[0]):
        if _is_offline(plan, node, step - 1):
            continue
        squared_distances(messages[node, 0], buffers.models[0], sums)
        for lane in range(means.size):
            farthest[lane] = max(farthest[lane], sums[lane])
            means[lane] += sums[lane] / n_online


def _signatures(dtype: str) -> NodeCalls:
    """Return the Numba signatures of the kernels that the gossip replay loop calls."""
    f = numba.from_dtype(np.dtype(dtype))
    return NodeCalls(gradient_type(f), rule_type(f), SCHEDULE, encoder_type(f))


def bind_node_calls(calls: NodeCalls, dtype: str, *, as_pointers: bool) -> NodeCalls:
    """Return the kernels in the form that the gossip replay loop calls.

    The compiled loop needs them `as_pointers`. For the Python loop, this only checks that
    user-defined kernels compile.
    """
    if as_pointers:
        return NodeCalls(*kernel_pointers(calls, _signatures(dtype)))
    check_user_kernels(calls, _signatures(dtype))
    return calls


@cache
def compile_gossip_loop(dtype: str) -> Callable[..., None]:
    """Return the entry point of `gossip_replay_loop`, compiled for `dtype`."""
    return _compile(gossip_replay_loop, dtype, types.int64[::1])


@cache
def compile_node_phases(dtype: str) -> tuple[Callable[..., None], Callable[..., None]]:
    """Return the entry points of `node_compute` and `node_mix`, compiled for `dtype`."""
    position = typeof(NodeRound(0, 0, 0, 0, 0, 0, time=0.0))
    return _compile(node_compute, dtype, position), _compile(node_mix, dtype, position)


def _compile(function: Callable[..., None], dtype: str, last: Any) -> Callable[..., None]:
    """Compile the gossip loop or a node phase for `dtype`; `last` is its last argument's type."""
    i8, f8 = np.zeros(1, np.int64), np.zeros(1)
    one, two, three, four, five = (np.zeros((1,) * axes, dtype) for axes in range(1, 6))
    buffers = NodeBuffers(
        one, one, one, one, five, four, two, three, np.zeros((1, 1, 1)), f8, two, one, i8, i8,
        np.zeros((1, 1)),
    )  # fmt: skip
    signature = types.void(
        pointer_tuple_type(_signatures(dtype)),
        struct_ref_type(Packed(one, np.zeros(1, np.int32), i8)),
        types.int64,
        struct_ref_type(NodePlan(i8, i8, i8, i8, i8, i8, f8, i8, i8, i8, i8)),
        struct_ref_type(
            NodeParameters(f8, f8, False, 1, 1, 1, False, False, False, False, False, False, f8)
        ),
        struct_ref_type(buffers),
        last,
    )
    return entry_point(compiled(signature)(function), signature)
