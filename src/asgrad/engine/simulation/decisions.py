# mypy: allow-untyped-defs
"""Compiled validation of a method's decisions and their application to the server state.

The simulator and the training server share this code, so a decision has the same effect in both.
Most functions that update the state take two flags:

- `record`: also write the tables of a trace.
- `training`: emit the actions (`ActionCode`) that the training server must perform.

Adding a decision takes one edit here and one in `asgrad.methods.decisions`.
"""

from __future__ import annotations

import math

import numpy as np

from asgrad.engine.simulation.aggregation import (
    apply_job,
    clear_entry,
    hold_job,
    take_step,
    weigh_entry,
)
from asgrad.engine.simulation.jobs import cancel_jobs, drop_job
from asgrad.engine.simulation.membership import assign, takes_turns, update_pool
from asgrad.kernels import inlined, noinline
from asgrad.methods.decisions import (
    ALARM,
    APPLY,
    ASSIGN,
    CANCEL,
    CANCEL_ALL,
    CLEAR,
    DROP,
    HOLD,
    MAX_WORK,
    RESTART,
    STEP,
    WEIGH,
)

_LAST_VERDICT = max(APPLY, HOLD, DROP)  # these three have the smallest codes


@inlined
def _is_valid_number(code, number):
    """Return True if `number` is valid as the decision's job size, delay in seconds or weight."""
    if code in (ASSIGN, RESTART):
        return 0 <= number <= MAX_WORK and number == int(number)
    return number >= 0 if code == ALARM else abs(number) < math.inf


@inlined
def find_invalid_decision(state):
    """Return the row in `state.out` of the method's first invalid decision, or 0 if all are valid.

    A user-defined compiled rule may name a nonexistent worker, table entry or alarm, or pass an
    invalid number. It must also apply, hold or drop an arrived gradient exactly once, and never on
    an alarm; otherwise the result is the row after the last decision.
    """
    if state.counts[0]["trusted"] != 0:
        return 0
    out, limits = state.out, state.limits
    n_decisions = int(out[0, 0])
    n_verdicts = 0
    for i in range(1, n_decisions + 1):
        code, target = int(out[i, 0]), int(out[i, 1])
        if code < 0 or code >= limits.size or target < 0 or target >= limits[code]:
            return i
        if not _is_valid_number(code, out[i, 2]):
            return i
        n_verdicts += code <= _LAST_VERDICT
    if n_verdicts != (1 if state.counts[0]["arriving"] >= 0 else 0):
        return n_decisions + 1
    return 0


@noinline
def _list_cancellations(state):
    """Replace the third decision, CANCEL_ALL, with a CANCEL for each worker that has a job.

    They are sorted, because their order decides which idle workers take over lost jobs later.
    """
    counts, out, workers = state.counts, state.out, state.workers
    n_later = int(out[0, 0]) - 3
    for i in range(3 * n_later):  # park the later decisions at the end of the table
        out[out.shape[0] - n_later + i // 3, i % 3] = out[4 + i // 3, i % 3]
    # Jobs that are owed or deferred have no slot, and sorting many jobs costs more than it saves.
    is_cheap = state.slots.size + counts[0]["in_flight"] ** 2 // 4 < 32 * workers.size
    lists_all = counts[0]["may_owe"] != 0 or counts[0]["n_waiting"] > 0 or not is_cheap
    end = 3
    for i in range(workers.size if lists_all else state.slots.size):
        worker = i if lists_all else np.int64(state.slots[i]["worker"])
        is_sent = state.links.size > 0 and state.links[worker]["head"] == i
        if lists_all or is_sent or i in (workers[worker]["running"], workers[worker]["head"]):
            row = end
            while row > 3 and out[row - 1, 1] > worker:
                out[row, 1] = out[row - 1, 1]
                row -= 1
            out[row, 1], out[end, 0], out[end, 2] = worker, CANCEL, 0.0
            end += 1
    for i in range(3 * n_later):
        out[end + i // 3, i % 3] = out[out.shape[0] - n_later + i // 3, i % 3]
    out[0, 0] = end - 1 + n_later


@inlined
def apply_decisions(state, record, training, deferred, now):
    """Apply the method's pending decisions, and list the workers that may have to start a job.

    The decisions are in `state.out`, and the list is `state.starting`. It is ordered: the worker
    that just delivered continues with its queue before newly assigned jobs start. If `deferred`,
    assignments wait for `dispatch_deferred`.
    """
    counts, workers, out, starting = state.counts, state.workers, state.out, state.starting
    slot = counts[0]["arriving"]
    arrived = state.slots[slot]["worker"] if slot >= 0 else -1
    counts[0]["n_starting"] = 0
    counts[0]["n_alarmed"] = 0
    n_cancels = 0
    if out[0, 0] > 3 and out[3, 0] == CANCEL_ALL:
        _list_cancellations(state)
    if state.handovers.size > 0:
        update_pool(state, arrived)
    if arrived >= 0 and workers[arrived]["head"] >= 0:
        starting[0] = arrived
        counts[0]["n_starting"] = 1
    for i in range(1, int(out[0, 0]) + 1):
        code = int(out[i, 0])
        target = int(out[i, 1])
        if code == APPLY:
            apply_job(state, record, training, slot, out[i, 2])
        elif code == STEP:
            take_step(state, record, training, now)
        elif code == DROP:
            drop_job(state, record, training, slot)
        elif code in (CANCEL, RESTART):
            cancel_jobs(state, record, training, target, now)
            n_cancels += code == CANCEL or takes_turns(state)
        elif code == HOLD:
            hold_job(state, record, training, slot, target)
        elif code == WEIGH:
            weigh_entry(state, record, training, target, out[i, 2])
        elif code == CLEAR:
            clear_entry(state, record, training, target)
        elif code == ALARM:
            state.alarms[target] = now + out[i, 2]
            state.alarmed[counts[0]["n_alarmed"]] = target
            counts[0]["n_alarmed"] += 1
        if code in (ASSIGN, RESTART):  # a single call site, because `assign` is inlined
            assign(state, record, training, deferred, target, int(out[i, 2]), now)
    # Workers that may be left idle come last. If workers take turns, a restart can cause this too.
    n_starting = counts[0]["n_starting"]
    for i in range(1, int(out[0, 0]) + 1 if n_cancels > 0 else 1):
        if int(out[i, 0]) == CANCEL or (int(out[i, 0]) == RESTART and takes_turns(state)):
            starting[n_starting] = int(out[i, 1])
            n_starting += 1
    if arrived >= 0:
        starting[n_starting] = arrived
        n_starting += 1
    counts[0]["n_starting"] = n_starting


@inlined
def dispatch_deferred(state, record, training, now):
    """Assign the deferred jobs at the current model, in the order in which they were decided."""
    state.counts[0]["n_starting"] = 0
    n_waiting = state.counts[0]["n_waiting"]
    state.counts[0]["n_waiting"] = 0
    for i in range(n_waiting):
        waiting = state.waiting[i]
        assign(state, record, training, False, waiting["worker"], waiting["work"], now)
