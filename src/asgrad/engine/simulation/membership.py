# mypy: allow-untyped-defs
"""Compiled handling of offline workers and of the replacement of lost jobs.

A job whose worker fails is lost and is replaced by a job at the current model. A job assigned to an
offline worker is lost at once. A job that no worker can take is *owed*: it is assigned when a
worker rejoins.

With `MethodInit.takes_turns`, every job goes to an idle online worker, which keeps the most jobs in
flight. With `MethodInit.handovers`, the method chooses its workers, and the same pool of idle ones
replaces those that are offline. A method with a worker table (`MethodInit.keeps_workers`) is only
notified, and assigns all jobs itself.
"""

from __future__ import annotations

import numpy as np

from asgrad.engine.simulation.idle_pool import draw_idle, draw_unused, set_idle
from asgrad.engine.simulation.jobs import abandon_job, add_job, gather_jobs, unlink_job
from asgrad.engine.simulation.state_arrays import VACANT
from asgrad.kernels import inlined, noinline
from asgrad.methods.ages import append_job, next_younger, remove_job
from asgrad.methods.decisions import ASSIGN, CANCEL, RESTART
from asgrad.methods.handovers import SINCE, record_handover
from asgrad.methods.worker_table import report_change
from asgrad.trace.tables import JobStatus

_LOST = int(JobStatus.LOST)


@inlined
def takes_turns(state):
    """Return True if the engine chooses the worker of every job."""
    return state.idle.size > 0 and state.handovers.size == 0


@inlined
def _hands_over(state):
    """Return True if the engine chooses only the replacements of offline workers."""
    return state.handovers.size > 0 and state.counts[0]["n_decided"] > state.handovers[SINCE]


@inlined
def allow_repeats(state):
    """Stop waiting for the distinct workers of a round, because one that left may never return."""
    state.counts[0]["any_worker"] |= state.counts[0]["may_repeat"]


@noinline
def update_pool(state, arrived):
    """Update the idle workers for the delivery of `arrived`, or −1, and the pending decisions.

    This precedes all assignments, so that no replacement is a worker that the method names later.
    """
    counts, out = state.counts, state.out
    if arrived >= 0:
        state.presence[arrived]["delivered_at"] = counts[0]["n_decided"]
        _mark_idle(state, arrived)
    for i in range(1, int(out[0, 0]) + 1):
        code = int(out[i, 0])
        worker = int(out[i, 1])
        if code in (ASSIGN, RESTART):
            counts[0]["n_decided"] += 1
            set_idle(state.idle, worker, False)
        elif code == CANCEL:
            set_idle(state.idle, worker, state.presence[worker]["offline"] == 0)


@noinline
def _hand_over(state, worker):
    """Return the idle worker that takes the job of an offline `worker`, or −1 if there is none."""
    replacement = draw_unused(state.idle, state.presence, state.counts[0]["n_decided"])
    if replacement == state.workers.size:
        state.counts[0]["may_owe"] = 1
        return -1
    set_idle(state.idle, replacement, False)
    record_handover(state.handovers, worker, replacement)
    return replacement


@noinline
def _take_owed_job(state, worker):
    """Pass a job that waits for an offline worker to `worker`, which has just rejoined.

    If `worker` is about to get a job, it leaves the pool of idle workers.
    """
    counts, presence = state.counts, state.presence
    is_busy = presence[worker]["owed"] > 0 or state.workers[worker]["head"] >= 0
    for i in range(counts[0]["n_waiting"]):
        is_busy = is_busy or state.waiting[i]["worker"] == worker
    if is_busy or counts[0]["owed"] > 0:
        set_idle(state.idle, worker, False)
        return
    if counts[0]["may_owe"] == 0 or presence[worker]["delivered_at"] == counts[0]["n_decided"]:
        return
    for other in range(presence.size):
        work = presence[other]["owed"]
        if work > 0:
            is_default = state.works.size > 0 and work == state.works[other]
            presence[worker]["owed"] = state.works[worker] if is_default else work
            presence[other]["owed"] = 0
            set_idle(state.idle, worker, False)
            record_handover(state.handovers, other, worker)
            return
    counts[0]["may_owe"] = 0


@inlined
def assign(state, record, training, deferred, worker, work, now):
    """Assign a job of `work` gradients to a worker, or to a replacement if it is unavailable.

    If `deferred`, the assignment waits for `dispatch_deferred`. An idle worker that gets a job is
    added to `state.starting`.
    """
    counts = state.counts
    if deferred:
        state.waiting[counts[0]["n_waiting"]]["worker"] = worker
        state.waiting[counts[0]["n_waiting"]]["work"] = work
        counts[0]["n_waiting"] += 1
        if state.ages.size > 0:
            remove_job(state.ages, worker)
        return
    replacement = worker
    if takes_turns(state):
        replacement = _pop_idle(state, worker)
    elif counts[0]["n_offline"] > 0 and state.presence[worker]["offline"] != 0:
        replacement = _lose_at_once(state, record, training, worker, work, now)
    if replacement >= 0:
        add_job(state, record, training, replacement, work, now)
        if not training and state.workers[replacement]["running"] < 0:
            state.starting[counts[0]["n_starting"]] = replacement
            counts[0]["n_starting"] += 1


@inlined
def _mark_idle(state, worker):
    """Append a worker to the idle list, unless it is offline, has a job or is already listed."""
    # In training, all jobs are in the queue; in a simulation one may be running or in transit.
    has_job = state.workers[worker]["head"] >= 0 or state.workers[worker]["running"] >= 0
    has_job = has_job or (state.links.size > 0 and state.links[worker]["head"] >= 0)
    is_free = state.presence[worker]["offline"] == 0 and not has_job
    if is_free and state.counts[0]["samples_idle"] != 0:
        set_idle(state.idle, worker, True)
    elif is_free and next_younger(state.idle, worker) == worker:
        append_job(state.idle, worker, 0, 0.0)


@inlined
def _remove_idle(state, worker):
    """Remove a worker from the idle ones, if it is among them."""
    if state.counts[0]["samples_idle"] != 0:
        set_idle(state.idle, worker, False)
    else:
        remove_job(state.idle, worker)


@noinline
def _pop_idle(state, worker):
    """Mark `worker` as idle, then remove and return a random idle worker or the longest idle.

    If no worker is idle, returns −1 and counts the job as one to assign when a worker rejoins.
    """
    _mark_idle(state, worker)
    if state.counts[0]["samples_idle"] != 0:
        first = draw_idle(state.idle)
    else:
        first = next_younger(state.idle, state.workers.size)
    if first == state.workers.size:
        state.counts[0]["owed"] += 1
        return -1
    _remove_idle(state, first)
    return first


@noinline
def _lose_at_once(state, record, training, worker, work, now):
    """Record a job of an offline worker as assigned and lost; return the replacement worker."""
    if state.presence[worker]["offline"] == VACANT:  # there is no worker whose job could be lost
        work = work or (int(state.works[worker]) if state.works.size > 0 else 1)
        return _pick_worker(state, worker, work, now)
    add_job(state, record, training, worker, work, now)
    slot = state.workers[worker]["tail"]
    unlink_job(state, worker, slot)
    return _lose_and_pick_worker(state, record, training, slot, worker, now)


@inlined
def _lose_and_pick_worker(state, record, training, slot, worker, now):
    """Mark a job of `worker` as lost; return the worker that takes it over, or −1 if none does."""
    work = state.slots[slot]["work"]
    abandon_job(state, record, training, slot, now, _LOST)
    return _pick_worker(state, worker, work, now)


@inlined
def _pick_worker(state, worker, work, now):
    """Return the worker that replaces a job of `worker`, or −1 if there is none.

    An online worker replaces its own job. For an offline worker, a method with `any_worker` uses
    the online workers in round-robin order, so that the queues of failing workers do not pile up on
    one of them. For other methods, the worker gets at most one job when it rejoins.
    """
    counts, presence = state.counts, state.presence
    if state.worker_table.size > 0:
        offline = presence[worker]["offline"] != 0
        report_change(state.worker_table, state.alarms, worker, offline, True, now)
        return -1
    if state.ages.size > 0:
        remove_job(state.ages, worker)
    if presence[worker]["offline"] == 0 or takes_turns(state):  # `assign` picks an idle worker
        return worker
    if _hands_over(state):
        replacement = _hand_over(state, worker)
        if replacement >= 0:
            return replacement
    if counts[0]["any_worker"] == 0:
        presence[worker]["owed"] = work
        return -1
    for _ in range(presence.size):
        replacement = counts[0]["next_replacement"]
        counts[0]["next_replacement"] = (replacement + 1) % presence.size
        if presence[replacement]["offline"] == 0:
            return replacement
    counts[0]["owed"] += 1
    return -1


@inlined
def lose_job(state, record, training, slot, now):
    """End a job whose worker failed, and assign a replacement at once or when a worker rejoins."""
    counts, slots = state.counts, state.slots
    worker, work = int(slots[slot]["worker"]), int(slots[slot]["work"])
    unlink_job(state, worker, slot)
    counts[0]["n_starting"] = 0
    _replace_job(state, record, training, slot, worker, work, now)


@inlined
def _replace_job(state, record, training, slot, worker, work, now):
    """Mark a job as lost and assign its replacement."""
    if state.works.size > 0 and work == state.works[worker]:
        work = 0  # the replacement worker's default job size
    replacement = _lose_and_pick_worker(state, record, training, slot, worker, now)
    if replacement >= 0:
        assign(state, record, training, False, replacement, work, now)


@inlined
def mark_offline(state, record, worker, now):
    """Mark a worker as offline, so that it receives no more jobs."""
    counts, presence = state.counts, state.presence
    if presence[worker]["offline"] == 0:
        presence[worker]["offline"] = 1
        counts[0]["n_offline"] += 1
        if state.absent.size > 0:
            state.absent[worker] = 1
        if state.worker_table.size > 0:
            report_change(state.worker_table, state.alarms, worker, True, False, now)
        presence[worker]["encoder_reset"] = 1
        if state.idle.size > 0:
            _remove_idle(state, worker)
        if record:
            row = counts[0]["n_absences"]
            state.absences[row]["worker"] = worker
            state.absences[row]["begin"] = now
            state.absences[row]["end"] = np.nan
            presence[worker]["row"] = row
            counts[0]["n_absences"] = row + 1


@inlined
def leave_worker(state, record, worker, now):
    """Take a simulated worker offline; all its jobs are lost, oldest first."""
    slots, workers = state.slots, state.workers
    mark_offline(state, record, worker, now)
    state.counts[0]["n_starting"] = 0
    gather_jobs(state, record, worker, now)
    if state.job_ends.size > 0:
        state.job_ends[worker]["canceled"] = 0.0
    slot = workers[worker]["head"]
    workers[worker]["head"] = -1
    while slot >= 0:
        next_slot, work = slots[slot]["link"], int(slots[slot]["work"])
        _replace_job(state, record, False, slot, worker, work, now)
        slot = next_slot


@inlined
def join_worker(state, record, training, worker, now):
    """Bring a worker back online, and assign the jobs that were waiting for it to rejoin."""
    counts, presence = state.counts, state.presence
    if presence[worker]["offline"] != 0:
        presence[worker]["offline"] = 0
        counts[0]["n_offline"] -= 1
        if state.absent.size > 0:
            state.absent[worker] = 0
        if state.worker_table.size > 0:
            report_change(state.worker_table, state.alarms, worker, False, False, now)
        if state.idle.size > 0:
            _mark_idle(state, worker)
        if record:
            state.absences[presence[worker]["row"]]["end"] = now
    if state.handovers.size > 0:
        _take_owed_job(state, worker)
    work = presence[worker]["owed"]
    n_jobs = 1 if work > 0 else 0
    presence[worker]["owed"] = 0
    if counts[0]["any_worker"] != 0:
        n_jobs, work = n_jobs + counts[0]["owed"], 0
        counts[0]["owed"] = 0
    else:
        for i in range(counts[0]["n_waiting"]):
            if state.waiting[i]["worker"] == worker:  # a deferred job is already pending
                n_jobs = 0
    counts[0]["n_starting"] = 0
    for _ in range(n_jobs):
        assign(state, record, training, False, worker, work, now)
