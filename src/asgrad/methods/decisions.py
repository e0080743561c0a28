# mypy: allow-untyped-defs
"""Decisions available to a compiled rule, and the table in which it records them.

A rule fills the float64 table `out`. Row 0 holds the number of decisions, the timestamp and the
duration of the arrived job. Each later row holds one decision as (code, target, weight). The engine
executes decisions in the order in which they were written.

The *gradient table* is separate from `out`. It is the server's storage for gradients that enter
several steps, such as the latest gradient of each worker. Each entry holds a sum and has a weight.

At an arrival, the rule must call exactly one of `apply`, `hold` and `drop`. When a timer fires, it
must call none of them.
"""

from __future__ import annotations

from asgrad.kernels import inlined

__all__ = [
    "apply",
    "assign",
    "cancel",
    "clear",
    "drop",
    "hold",
    "job_time",
    "moment",
    "restart",
    "set_alarm",
    "take_step",
    "weigh",
]

APPLY = 1
HOLD = 2
DROP = 3
STEP = 4
ASSIGN = 5
CANCEL = 6
WEIGH = 7
CLEAR = 8
RESTART = 9
ALARM = 10
CANCEL_ALL = 11
MAX_WORK = 2**15 - 1
"""The most gradients per job, limited by the integer type in which the server state stores it."""


@inlined
def _write(out, code, target, weight):
    """Append a scheduling decision, such as ASSIGN, as the next row of the decision array `out`.

    `code` is the kind of decision, `target` the worker, timer or gradient table entry that it
    concerns, and `weight` its numeric argument.
    """
    count = out[0, 0] + 1
    row = int(count)
    if row < out.shape[0]:  # the engine reports an overflow when it executes the table
        out[row, 0] = code
        out[row, 1] = target
        out[row, 2] = weight
    out[0, 0] = count  # written last, so that the next decision does not have to reload it


@inlined
def apply(out, weight):
    """Add the arrived gradient, times `weight`, to the direction of the next step only.

    `out` is the decision array passed to the rule.
    """
    _write(out, APPLY, 0, weight)


@inlined
def hold(out, entry):
    """Add the arrived gradient to `entry` of the gradient table, where it stays until `clear`.

    `out` is the decision array passed to the rule.
    """
    _write(out, HOLD, entry, 0.0)


@inlined
def drop(out):
    """Discard the arrived gradient.

    `out` is the decision array passed to the rule.
    """
    _write(out, DROP, 0, 0.0)


@inlined
def take_step(out):
    """Take a server step along the gradients passed to `apply` plus those stored by `hold`.

    Stored gradients count with the weight set by `weigh`. `out` is the decision array passed to the
    rule.
    """
    _write(out, STEP, 0, 0.0)


@inlined
def assign(out, worker, work=0):
    """Assign `worker` a job at the current model; a busy worker queues it.

    `work` is the number of gradients in the job; 0 uses the recipe's value. `out` is the decision
    array passed to the rule.
    """
    _write(out, ASSIGN, worker, float(work))


@inlined
def cancel(out, worker):
    """Cancel the running and queued jobs of `worker`.

    `out` is the decision array passed to the rule.
    """
    _write(out, CANCEL, worker, 0.0)


@inlined
def _cancel_all(out):
    """Cancel every unfinished job. The engine looks for it only as the third decision in `out`."""
    _write(out, CANCEL_ALL, 0, 0.0)


@inlined
def weigh(out, entry, weight):
    """Include the sum in `entry` of the gradient table, times `weight`, in every later step.

    `out` is the decision array passed to the rule.
    """
    _write(out, WEIGH, entry, weight)


@inlined
def clear(out, entry):
    """Empty `entry` of the gradient table and reset its weight to 0.

    `out` is the decision array passed to the rule.
    """
    _write(out, CLEAR, entry, 0.0)


@inlined
def restart(out, worker, work=0):
    """Cancel the unfinished jobs of `worker`, then `assign` it a job of `work` gradients.

    `out` is the decision array passed to the rule.
    """
    _write(out, RESTART, worker, float(work))


@inlined
def set_alarm(out, alarm, seconds):
    """Set timer number `alarm` to fire after `seconds`; infinity cancels it.

    When it fires, the rule is called with worker = −1 − alarm and read_step = −1, and must not
    apply, hold or drop a gradient. Gradients that arrive at the same timestamp are handled first.
    Setting a timer again replaces its previous firing time. `out` is the decision array passed to
    the rule.
    """
    _write(out, ALARM, alarm, seconds)


@inlined
def moment(out):
    """Return the timestamp of the current event, in seconds since the start of the run.

    `out` is the decision array passed to the rule.
    """
    return out[0, 1]


@inlined
def job_time(out):
    """Return the duration of the arrived job from its start to its arrival, in seconds.

    `out` is the decision array passed to the rule.
    """
    return out[0, 2]
