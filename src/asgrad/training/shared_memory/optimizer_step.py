# mypy: allow-untyped-defs
"""The schedule, weight decay and momentum of a thread's write, rounded like a server step.

The optimizer's state belongs to the model, as on a server, and has the same protection: none with
Hogwild!, the lock, or with Leashed-SGD a copy in each slot.
"""

from __future__ import annotations

from asgrad.engine.replay.underflow import FLUSH_PERIOD, flush_momentum
from asgrad.kernels import inlined, noinline
from asgrad.kernels.atomics import nanoseconds
from asgrad.kernels.vectors import copy_columns, repeat, scale_columns
from asgrad.methods.memory.constants import ORIGIN, SCHEDULES
from asgrad.methods.parts.optimizers.weight_decay import apply_weight_decay
from asgrad.training.shared_memory.buffers import STEP_TIME


@inlined
def set_stepsize(schedule, shared, private, step):
    """Set the thread's stepsize to γ · factor(step), if there is a schedule.

    Each step uses one gradient. The time that the schedule sees becomes the step's time in the
    trace, so a schedule by seconds can be replayed too.
    """
    if shared.settings[SCHEDULES] != 0:
        private.cursor[STEP_TIME] = nanoseconds()
        seconds = (private.cursor[STEP_TIME] - shared.settings[ORIGIN]) / 1e9
        private.stepsizes[0] = schedule(shared.schedule, step, seconds, step) * shared.stepsize[0]


@noinline
def _prepare_step(shared, private, source, target):
    """Set the direction to factor · g, apply weight decay, and copy what the step overwrites."""
    x, d = shared.models[target][: shared.dim], private.direction
    if source != target:
        copy_columns(x, 0, shared.models[source][: shared.dim])
        for block in range(shared.optimizer_memory.shape[1]):
            state = shared.optimizer_memory[source, block]
            copy_columns(shared.optimizer_memory[target, block], 0, state)
    copy_columns(d, 0, private.gradient)
    scale_columns(d, private.scale[:1])
    repeat(private.stepsizes, private.stepsizes[:1])
    if shared.weight_decay > 0:
        apply_weight_decay(shared, private.stepsizes, private.scale[1:2], d, x)


@inlined
def optimize(optimizer, shared, private, step, source, target):
    """Take an optimizer step from the model in slot `source` to slot `target`, maybe the same."""
    _prepare_step(shared, private, source, target)
    x, memory = shared.models[target][: shared.dim], shared.optimizer_memory[target]
    if shared.flushes_optimizer and step % FLUSH_PERIOD == 0:
        flush_momentum(memory, x)
    delay = 0  # no supported optimizer reads it
    optimizer(shared.optimizer, private.stepsizes, step, delay, private.direction, memory, x, x)
