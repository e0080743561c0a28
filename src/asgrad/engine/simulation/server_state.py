"""The ledger: what a server's decisions do to jobs, queues, batch and table. Compiled.

The simulator and the server of a live run both keep it, so a decision means the same to both.
With `record`, what happens to a job is also written to the tables of a trace; with `live`, whoever
drives the ledger is told what he has to do (`Act`).

Its parts: `jobs.py` is a job's way to its arrival, `turns.py` what waits for the server's link,
`gradients.py` what comes after; `presence.py` says who is given jobs, `room.py` whether there is
room for them.
"""

from __future__ import annotations

import math

from asgrad.engine.simulation.aggregation import (
    apply_job,
    clear_entry,
    hold_job,
    take_step,
    weigh_entry,
)
from asgrad.engine.simulation.jobs import cancel_jobs, drop_job
from asgrad.engine.simulation.membership import assign
from asgrad.kernels import inlined
from asgrad.methods.decisions import (
    ALARM,
    APPLY,
    ASSIGN,
    CANCEL,
    CLEAR,
    DROP,
    HOLD,
    MOST_WORK,
    RESTART,
    STEP,
    WEIGH,
)

_LAST_VERDICT = max(APPLY, HOLD, DROP)  # whose codes come before all others


@inlined
def _will_do(code, number):
    """Say whether a decision can have this number: as its work, its seconds, or its weight."""
    if code in (ASSIGN, RESTART):
        return 0 <= number <= MOST_WORK and number == int(number)
    return number >= 0 if code == ALARM else abs(number) < math.inf


@inlined
def find_invalid_decision(ledger):
    """Return the place in `out` of a decision that cannot be carried out; 0 if there is none.

    A rule that is compiled is not looked after: it may name a worker, an entry or an alarm that is
    not there, or a number that will not do, or say not one thing of the gradient that arrived, or
    one where none did.
    """
    if ledger.counts[0]["trusted"] != 0:
        return 0
    out, limits = ledger.out, ledger.limits
    n_decisions = int(out[0, 0])
    n_verdicts = 0
    for i in range(1, n_decisions + 1):
        code, target = int(out[i, 0]), int(out[i, 1])
        if code < 0 or code >= limits.size or target < 0 or target >= limits[code]:
            return i
        if not _will_do(code, out[i, 2]):
            return i
        n_verdicts += code <= _LAST_VERDICT
    if n_verdicts != (1 if ledger.counts[0]["arriving"] >= 0 else 0):
        return n_decisions + 1
    return 0


@inlined
def apply_decisions(ledger, record, live, deferred, now):
    """Carry out the decisions in `out`; `starting` then names who may have to start a job.

    They stand in the order of starting: the worker that arrived goes on with its queue at once,
    before what is assigned now. `deferred`: what is assigned waits for `dispatch_deferred`.
    """
    counts, workers, out, starting = ledger.counts, ledger.workers, ledger.out, ledger.starting
    slot = counts[0]["arriving"]
    arrived = ledger.slots[slot]["worker"] if slot >= 0 else -1
    counts[0]["n_starting"] = 0
    counts[0]["n_alarmed"] = 0
    n_cancels = 0
    if arrived >= 0 and workers[arrived]["head"] >= 0:
        starting[0] = arrived
        counts[0]["n_starting"] = 1
    for i in range(1, int(out[0, 0]) + 1):
        code = int(out[i, 0])
        target = int(out[i, 1])
        if code == APPLY:
            apply_job(ledger, record, live, slot, out[i, 2])
        elif code == STEP:
            take_step(ledger, record, live, now)
        elif code == DROP:
            drop_job(ledger, record, live, slot)
        elif code in (CANCEL, RESTART):
            cancel_jobs(ledger, record, live, target, now)
            n_cancels += code == CANCEL or ledger.idle.size > 0
        elif code == HOLD:
            hold_job(ledger, record, live, slot, target)
        elif code == WEIGH:
            weigh_entry(ledger, record, live, target, out[i, 2])
        elif code == CLEAR:
            clear_entry(ledger, record, live, target)
        elif code == ALARM:
            ledger.alarms[target] = now + out[i, 2]
            ledger.alarmed[counts[0]["n_alarmed"]] = target
            counts[0]["n_alarmed"] += 1
        if code in (ASSIGN, RESTART):  # once here: it is inlined, and compiled, at every place
            assign(ledger, record, live, deferred, target, int(out[i, 2]), now)
    # Last those that may be left without work: where workers take turns, by a restart as well.
    n_starting = counts[0]["n_starting"]
    for i in range(1, int(out[0, 0]) + 1 if n_cancels > 0 else 1):
        if int(out[i, 0]) == CANCEL or (int(out[i, 0]) == RESTART and ledger.idle.size > 0):
            starting[n_starting] = int(out[i, 1])
            n_starting += 1
    if arrived >= 0:
        starting[n_starting] = arrived
        n_starting += 1
    counts[0]["n_starting"] = n_starting


@inlined
def dispatch_deferred(ledger, record, live, now):
    """Assign, at the current model, the jobs that wait; in the order in which they were named."""
    ledger.counts[0]["n_starting"] = 0
    n_waiting = ledger.counts[0]["n_waiting"]
    ledger.counts[0]["n_waiting"] = 0
    for i in range(n_waiting):
        waiting = ledger.waiting[i]
        assign(ledger, record, live, False, waiting["worker"], waiting["work"], now)
