"""The walk along a trace that does its numerical work, compiled, many lanes at a time.

The same source runs as plain Python when the problem is a plain Python class.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Any, NamedTuple

import numba
import numpy as np
from numba import types

from asgrad.corrections.base import correction_type
from asgrad.encoders.base import encode_job, encoder_type, stray
from asgrad.engine.replay.buffers import VIRTUAL_TABLE, ReplayBuffers
from asgrad.engine.replay.consistency import ViewKernels, select_view_kernels, open_virtual_entry
from asgrad.engine.replay.plan import USED, empty_plan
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
from asgrad.kernels.simd import SIMD_WIDTH
from asgrad.kernels.struct_ref import StructRef, struct_ref_type
from asgrad.kernels.vectors import (
    add_scaled,
    copy_columns,
    flattened,
    multiply,
    prefetch,
    repeat,
    set_zero,
)
from asgrad.optimizers.base import optimizer_type
from asgrad.problems.base import Packed, gradient_type
from asgrad.recipes import Parts
from asgrad.schedules.base import SCHEDULE
from asgrad.stepsizes.base import FACTOR
from asgrad.work.base import add_up_gradients

STEP, EVALUATION, TAKEN, PAUSE, ACTIVE_SIDE, N_CURSORS = range(6)
_REFRESH = 256  # steps; where there are many workers, so many a worker:
_REFRESH_A_WORKER = 4
_PIECE, _AHEAD = 64, 512  # numbers of an entry that are asked for at a time, and how far ahead


class ReplayCalls(NamedTuple):
    """The kernels that the walk calls: functions, or the addresses of compiled ones.

    None, or 0, for parts that a recipe has not: `KernelParameters` says so, and nobody calls them.
    """

    gradient: Any
    """Of the problem, or `read_delivered_gradient`."""
    factor: Any
    encoder: Any
    correction: Any
    optimizer: Any
    schedule: Any
    measure: Any
    """This and the next two are the `ViewKernels` of views."""
    follow: Any
    own: Any


class KernelParameters(NamedTuple):
    """What the kernels of a run's parts read, float64."""

    stepsize: np.ndarray
    encoder: np.ndarray
    correction: np.ndarray
    optimizer: np.ndarray
    schedule: np.ndarray
    encodes: bool
    """Whether there is an encoder: calling one that does nothing takes as long as a small step."""
    corrects: bool
    schedules: bool
    """Whether the stepsize changes from step to step."""
    weight_decay: float
    """λ of the optimizer."""
    decoupled: bool
    """Whether the model shrinks by it, instead of the direction growing."""
    feedback: int
    """Of the encoder, as `feedback_of` says."""
    twice: bool
    """Whether directions are encoded, too."""
    local_drift: float
    """How far workers go on by themselves, see `Encoder.strays`."""
    reach: float
    """How far gradients move the model in the end, see `Parts.reach`."""
    work: np.ndarray
    """How a job goes from one gradient to the next, see `work.base.rule_of`."""
    refresh: int
    """After so many steps the table is summed up afresh."""
    decayed: np.ndarray
    """Which numbers decay, see `Optimizer.ranges_decayed`."""


def table_refresh_period(n_workers: int) -> int:
    """Return after how many steps the table's sum is taken afresh.

    That reads an entry for every worker, so it is done the less often the more there are: it costs
    a quarter of an entry a step. A step rounds the sum once or twice for an entry that it changes,
    so that in between the sum strays by at most 8 n u M where a step changes one of n > 64 entries,
    u the unit roundoff and M the largest that the sum and its terms were: what adding up n entries
    may come to itself, n u M, times a constant.
    """
    return max(_REFRESH, _REFRESH_A_WORKER * n_workers)


def replay_loop(calls, data, key, plan, rules, blocks, cursor):
    """Go on until the snapshots are full, for cursor[PAUSE] steps, or to the end.

    x_{s+1} = optimizer(x_s, Σ over the rows of step s of weight · factor(τ) ·
    correction(encoder(g))), plus the table's weighted sum. A gradient is computed when a step first
    uses it: gradients that no step uses cost nothing, and none has to be kept until its step. Only
    an encoder that remembers has to see them too.
    """
    n_steps = plan.first_row.size - 1
    pause_at = cursor[STEP] + cursor[PAUSE]
    while True:
        step = cursor[STEP]
        x = blocks.models[plan.slot[step]]
        # A full buffer ends the walk before the step: the next call finds the same model again.
        if not take_snapshot(plan, blocks, cursor, x) or step == n_steps or step >= pause_at:
            return

        if rules.schedules:
            _set_stepsizes(calls, plan, rules, blocks, step)
        empty, largest_delay = True, 0
        for row in range(plan.first_row[step], plan.first_row[step + 1]):
            held = plan.entry[row] >= 0
            begins, ends = held and _begins(plan, step, row), held and _ends(plan, step, row)
            if begins and blocks.virtual.shape[0] > VIRTUAL_TABLE:
                open_virtual_entry(plan, blocks, row)
            if begins and not ends:
                _open_entry(plan, blocks, row)
            # The first gradient of a step is computed where it will stand, which saves a copy.
            g = blocks.direction if empty and not held else blocks.gradient
            if plan.computes[row] == USED:
                largest_delay = max(largest_delay, step - plan.read_step[row])
            computed = False
            if plan.computes[row] != 0:
                computed = _compute(calls, data, key, plan, rules, blocks, step, row, g)
            if begins and ends:
                _change_entry(plan, blocks, row, computed)
            elif computed and held:
                add_scaled(blocks.table[plan.entry[row]], blocks.scales, g)
            elif computed and empty:
                multiply(g, blocks.scales)
                empty = False
            elif computed:
                add_scaled(blocks.direction, blocks.scales, g)
            if ends and not begins:
                _add_share(blocks, plan.entry[row], blocks.table_weights[plan.entry[row]])
        d = blocks.table_sum if _is_of_table(rules, blocks, step, empty) else blocks.direction
        if rules.twice:
            copy_columns(blocks.gradient, 0, d)  # the direction may not be written to
            d, nothing = blocks.gradient, blocks.models[:0]
            calls.encoder(rules.encoder, d, -1, step, key, nothing, blocks.encoder_scratch)
        x_next = blocks.models[plan.slot[step + 1]]
        if blocks.distances.shape[1] == 0 or not calls.measure(plan, rules, blocks, step, -1, d):
            _step(calls, rules, blocks, step, largest_delay, d, x, x_next)
        cursor[STEP] = step + 1


@jitable
def _step(calls, rules, blocks, step, largest_delay, d, x, x_next):
    """Have the optimizer take a step."""
    if rules.weight_decay > 0:
        _decay(rules, blocks, d, x, x_next)
        d, x = d if rules.decoupled else blocks.gradient, x_next
    calls.optimizer(
        rules.optimizer, blocks.runs, step, largest_delay, d, blocks.optimizer_memory, x, x_next
    )


@jitable
def _set_stepsizes(calls, plan, rules, blocks, step):
    """Bring the stepsizes to those of a step, γ_s = γ · factor(s).

    In double precision until they are stored, as elsewhere: to NumPy a plain float has the
    precision of what it meets, so that plain Python would round otherwise than compiled code.
    """
    factor = np.float64(calls.schedule(rules.schedule, step, plan.moment[step], plan.n_used[step]))
    for lane in range(blocks.gammas.size):
        blocks.stepsizes[lane] = factor * blocks.gammas[lane]
    repeat(blocks.runs, blocks.stepsizes)


@jitable
def _decay(rules, blocks, d, x, x_new):
    """Write x into `x_new`, from where it is moved, shrunk by 1 − γ λ; or d + λ x into `gradient`.

    The direction itself may not be written to.
    """
    copy_columns(x_new, 0, x)
    if rules.decoupled:
        for lane in range(blocks.scales.size):
            blocks.scales[lane] = 1.0 - np.float64(blocks.stepsizes[lane]) * rules.weight_decay
        for begin, end in rules.decayed:
            multiply(x_new[begin:end], blocks.scales)
        return
    if not rules.twice:  # else it stands there already
        copy_columns(blocks.gradient, 0, d)
    blocks.shares[0] = rules.weight_decay
    for begin, end in rules.decayed:
        add_scaled(blocks.gradient[begin:end], blocks.shares[:1], x[begin:end])


@jitable
def take_snapshot(plan, blocks, cursor, x):
    """Copy x_s to the snapshots if it is to be evaluated; say False if they have no room for it."""
    due, taken = cursor[EVALUATION], cursor[TAKEN]
    if due == plan.evaluated.size or plan.evaluated[due] != cursor[STEP]:
        return True
    if taken + x.shape[1] > blocks.snapshots.shape[1]:
        return False
    copy_columns(blocks.snapshots, taken, x)
    cursor[TAKEN] += x.shape[1]
    cursor[EVALUATION] += 1
    return True


@jitable
def _begins(plan, step, row):
    """Say whether a row is the first of its entry in the step; those of an entry stand together."""
    return row == plan.first_row[step] or plan.entry[row - 1] != plan.entry[row]


@jitable
def _ends(plan, step, row):
    """Say whether a row is the last of its entry in the step."""
    return row + 1 == plan.first_row[step + 1] or plan.entry[row + 1] != plan.entry[row]


@jitable
def _open_entry(plan, blocks, row):
    """Take an entry's old share out of the table's sum, and empty it unless it is added to.

    `_add_share` puts the new one in once the step's gradients are there. So a step costs what it
    changes, not what the table holds.
    """
    entry = plan.entry[row]
    _add_share(blocks, entry, -blocks.table_weights[entry])
    blocks.table_weights[entry] = plan.weight[row]
    if plan.keeps[row] == 0:
        set_zero(blocks.table[entry])


@jitable
def _add_share(blocks, entry, weight):
    """Add weight · entry to the table's sum."""
    blocks.shares[0] = weight
    add_scaled(blocks.table_sum, blocks.shares[:1], blocks.table[entry])


@jitable
def _change_entry(plan, blocks, row, computed):
    """Do what `_open_entry`, a gradient if one was `computed`, and `_add_share` do, in one pass.

    For the only row of its entry in a step. With the same bits (but for the sign of a zero that is
    held), since a live run has one sum where a replay has several rows.
    """
    entry, shares = plan.entry[row], blocks.shares
    shares[0], shares[1] = blocks.table_weights[entry], plan.weight[row]
    shares[2] = plan.keeps[row]
    blocks.table_weights[entry] = plan.weight[row]
    if computed:
        multiply(blocks.gradient, blocks.scales)
    else:
        set_zero(blocks.gradient)
    _exchange(blocks.table[entry], blocks.table_sum, blocks.gradient, shares)


@noinline
def _exchange(entry, table_sum, gradient, shares):
    """Change an entry, and its share in the table's sum.

    Loops over numbers are compiled also where the rest of the walk is plain Python. Of a large
    table the entry is in no cache: asked for ahead, it takes a fifth less.
    """
    size = gradient.size
    held, total, g = flattened(entry), flattened(table_sum), flattened(gradient)
    before, after, keeps = shares[0], shares[1], shares[2]
    for first in range(0, size, _PIECE):
        for i in range(first, first + _PIECE, SIMD_WIDTH):
            prefetch(held, i + _AHEAD)
        for i in range(first, min(first + _PIECE, size)):
            new = keeps * held[i] + g[i]
            total[i] = (total[i] - before * held[i]) + after * new
            held[i] = new


@jitable
def _compute(calls, data, key, plan, rules, blocks, step, row, g):
    """Compute a row's gradient into `g`, and into `scales` what it is to be multiplied by.

    Returns whether there is any: else no lane needs it, or no step, and an encoder only saw it.
    """
    entry, worker = plan.entry[row], plan.worker[row]
    delay = step - plan.read_step[row]
    # What a table holds is weighted as often as a step uses it, all else only here, or in _gather.
    weight = plan.weight[row] if entry < 0 and blocks.version_sum.shape[0] == 0 else 1.0
    # A rule may drop a gradient by the factor 0. A correction that remembers sees it all the same:
    # else what a lane remembers would depend on the lanes beside it. So does an encoder.
    counts = _set_scales(calls, rules, blocks, weight, delay)
    needed = (counts or blocks.correction_memory.shape[0] > 0) and plan.computes[row] == USED
    if needed or blocks.encoder_memory.shape[0] > 0:
        _deliver(calls, data, key, plan, rules, blocks, step, row, g)
    if not needed:
        return False
    if rules.corrects:
        x_read = blocks.models[plan.slot[plan.read_step[row]]]
        x = blocks.models[plan.slot[step]]
        calls.correction(
            rules.correction, g, x_read, x, delay, blocks.stepsizes, worker,
            blocks.correction_memory,
        )  # fmt: skip
    return blocks.version_sum.shape[0] == 0 or _gather(plan, blocks, step, row, g)


@jitable
def _set_scales(calls, rules, blocks, weight, delay):
    """Write weight · factor(τ) of every lane into `scales`; say whether any is not 0."""
    counts = False
    for lane in range(blocks.scales.size):
        blocks.scales[lane] = weight * calls.factor(rules.stepsize, blocks.stepsizes[lane], delay)
        counts = counts or blocks.scales[lane] != 0
    return counts


@jitable
def _gather(plan, blocks, step, row, g):
    """Add a row's gradient to those of the same model beside which it stands in its entry.

    Returns whether it is the last of them: then their sum is in `g`, and their factor, which they
    have in common, is to be applied to it. A live run adds them up likewise, as they come.
    """
    begins, ends = not _is_joined(plan, step, row, -1), not _is_joined(plan, step, row, 1)
    blocks.shares[0] = plan.weight[row] if plan.entry[row] < 0 else 1.0
    multiply(g, blocks.shares[:1])
    blocks.shares[0] = 1.0
    if begins and not ends:
        copy_columns(blocks.version_sum, 0, g)
    elif not ends:
        add_scaled(blocks.version_sum, blocks.shares[:1], g)
    elif not begins:
        add_scaled(g, blocks.shares[:1], blocks.version_sum)
    return ends


@jitable
def _is_joined(plan, step, row, way):
    """Say whether the next gradient that a step uses, before or behind, is added up with a row's.

    `way` is −1 or 1. What is no gradient of the step's may stand between them.
    """
    other = row + way
    first, end = plan.first_row[step], plan.first_row[step + 1]
    while first <= other < end and plan.computes[other] != USED:
        other += way
    if not first <= other < end:
        return False
    same_entry = plan.entry[other] == plan.entry[row]
    return same_entry and plan.read_step[other] == plan.read_step[row]


@jitable
def _deliver(calls, data, key, plan, rules, blocks, step, row, g):
    """Write into `g` what the worker of a row delivered."""
    worker, draw = plan.worker[row], plan.draw[row]
    view = blocks.models[plan.slot[plan.read_step[row]]]
    is_measured = blocks.distances.shape[1] > 0 and plan.computes[row] == USED
    if plan.fresh[row] != 0 and blocks.encoder_memory.shape[0] > 0:
        set_zero(blocks.encoder_memory[worker])
    if rules.local_drift != 0:
        last = blocks.encoder_memory[worker, 0]
        stray(blocks.local[0], view, blocks.stepsizes, rules.local_drift, last)
        view = blocks.local[0]
        if is_measured:
            calls.own(plan, rules, blocks, step, row, view)
    add_up_gradients(
        calls.gradient, data, view, worker, draw, plan.work[row], rules.work, key, g,
        (blocks.local, blocks.scratch, blocks.picks),
    )  # fmt: skip
    if is_measured and blocks.virtual.shape[0] >= VIRTUAL_TABLE:
        calls.follow(plan, rules, blocks, step, row, g)
    if not rules.encodes:
        return
    # Where nothing is remembered, any memory without blocks will do.
    remembers = blocks.encoder_memory.shape[0] > 0
    memory = blocks.encoder_memory[worker] if remembers else blocks.models[:0]
    encode_job(
        calls.encoder, rules.encoder, rules.feedback, g, worker, draw, key, memory,
        blocks.encoder_scratch,
    )  # fmt: skip


@jitable
def _is_of_table(rules, blocks, step, empty):
    """Add Σ weight · entry, which the table's sum is up to rounding, to the direction.

    Returns whether the direction is `empty`, so that the table's sum may stand for it as it is.
    """
    if blocks.table_weights.size == 0:
        if empty:
            set_zero(blocks.direction)
        return False
    if step % rules.refresh == 0:  # afresh now and then, so that rounding does not pile up
        set_zero(blocks.table_sum)
        for entry in range(blocks.table_weights.size):
            _add_share(blocks, entry, blocks.table_weights[entry])
    if not empty:
        blocks.shares[0] = 1.0
        add_scaled(blocks.direction, blocks.shares[:1], blocks.table_sum)
    return empty


@inlined
def read_delivered_gradient(values, indices, layout, x, worker, draw, key, out, scratch, picks):
    """A gradient that a worker has computed: number `draw` of those that stand in `values`.

    A negative number says that `out` is the gradient already.
    """
    if draw < 0:
        return
    flat = flattened(out)
    given = values[draw * out.size :]
    for i in range(flat.size):
        flat[i] = given[i]


def make_calls(gradient: Any, parts: Parts, *, views: bool = False) -> ReplayCalls:
    """Return what the walk calls, for plain Python."""
    return ReplayCalls(
        gradient,
        type(parts.stepsize).kernel,
        type(parts.encoder).kernel if parts.encoder else None,
        type(parts.correction).kernel if parts.correction else None,
        type(parts.optimizer).kernel,
        type(parts.schedule).kernel if parts.schedule else None,
        *(select_view_kernels(parts) if views else ViewKernels()),
    )


def bind_calls(calls: ReplayCalls, dtype: str) -> ReplayCalls:
    """Return what the compiled walk calls, looked up once and not at every pause."""
    kinds = zip(calls, _kinds(dtype), strict=True)
    return ReplayCalls(*(KernelPointer(call, kind) if call else 0 for call, kind in kinds))


def make_python_calls(calls: ReplayCalls, dtype: str) -> ReplayCalls:
    """Return what plain Python calls; refuse what Numba would not compile there."""
    kinds = _kinds(dtype)
    check_user_kernels(calls, kinds)
    measures = {name: getattr(calls, name) for name in ReplayCalls._fields[-len(ViewKernels._fields) :]}
    return calls._replace(
        **{name: call and entry_point(call, kinds.measure) for name, call in measures.items()}
    )


@cache
def _kinds(dtype: str) -> ReplayCalls:
    """Return the signatures of what the walk calls."""
    f = numba.from_dtype(np.dtype(dtype))
    measure = types.boolean(*_references(dtype), types.int64, types.int64, types.Array(f, 2, "C"))
    parts = FACTOR, encoder_type(f), correction_type(f), optimizer_type(f), SCHEDULE
    return ReplayCalls(gradient_type(f), *parts, measure, measure, measure)


def _references(dtype: str) -> tuple[StructRef, StructRef, StructRef]:
    """Return the types of plan, rules and blocks."""
    i8, f8 = np.zeros(1, np.int64), np.zeros(1)
    one, two, three, four = (np.zeros((1,) * axes, dtype) for axes in (1, 2, 3, 4))
    blocks = ReplayBuffers(
        one, one, one, one, one, one, three, two, two, two, three, two, four, three, three, three,
        three, np.zeros((1, 1, 1)), np.zeros((1, 1)), f8, two, one, i8, i8,
    )  # fmt: skip
    pairs, numbers = np.zeros((1, 2), np.int64), (f8, f8, f8, f8, f8)
    rules = KernelParameters(*numbers, False, False, False, 0.0, False, 0, False, 0.0, 1.0, f8, 1, pairs)
    return struct_ref_type(empty_plan(i8)), struct_ref_type(rules), struct_ref_type(blocks)


@cache
def compile_replay_loop(dtype: str) -> Callable[..., None]:
    """Return `replay_loop` compiled for floats of `dtype`, as its `entry_point`."""
    data = Packed(np.zeros(1, dtype), np.zeros(1, np.int32), np.zeros(1, np.int64))
    signature = types.void(
        StructRef(types.NamedTuple([KernelPointerType(kind) for kind in _kinds(dtype)], ReplayCalls)),
        struct_ref_type(data),
        types.int64,
        *_references(dtype),
        types.int64[::1],
    )
    return entry_point(compiled(signature)(replay_loop))
