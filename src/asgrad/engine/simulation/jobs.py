"""A job's way: assigned, queued, begun, sent, arrived, or given up. Compiled.

A job lives in a slot from its assignment until its fate is settled; then the slot is used again.
`link` chains slots into lists: a worker's queue, what is on its way from it, the free slots.
"""

from __future__ import annotations

import numpy as np

from asgrad.engine.simulation.link_queue import dequeue_message, enqueue_message
from asgrad.engine.simulation.state_arrays import ActionCode
from asgrad.kernels import noinline, inlined
from asgrad.methods.ages import join_youngest
from asgrad.times.links import DOWN, UP, cut_off, delivered_at, is_busy, received_at
from asgrad.trace.tables import JobStatus

_IN_FLIGHT = int(JobStatus.IN_FLIGHT)
_DROPPED = int(JobStatus.DROPPED)
_CANCELLED = int(JobStatus.CANCELLED)
_LOST = int(JobStatus.LOST)

_ASSIGNED = int(ActionCode.ASSIGNED)
_CALLED_OFF = int(ActionCode.CANCELLED)
_FINISHED = int(ActionCode.FINISHED)


@inlined
def emit_action(ledger, code, slot, entry, weight, flag):
    """Tell the driver what to do; `lacks_room` has seen to it that there is room."""
    row = ledger.counts[0]["n_acts"]
    ledger.actions[row]["code"] = code
    ledger.actions[row]["slot"] = slot
    ledger.actions[row]["entry"] = entry
    ledger.actions[row]["weight"] = weight
    ledger.actions[row]["flag"] = flag
    ledger.counts[0]["n_acts"] = row + 1


@inlined
def free_slot(ledger, slot):
    """Give back the slot of a job whose fate is settled."""
    ledger.slots[slot]["link"] = ledger.counts[0]["free"]
    ledger.counts[0]["free"] = slot
    ledger.counts[0]["n_free"] += 1


@inlined
def add_job(ledger, record, live, worker, work, now):
    """Append a job at the current model to a worker's queue; work 0 is what it is by default."""
    counts, slots, workers, jobs = ledger.counts, ledger.slots, ledger.workers, ledger.jobs
    slot = counts[0]["free"]
    counts[0]["free"] = slots[slot]["link"]
    counts[0]["n_free"] -= 1
    row = counts[0]["assigned"]
    draw = workers[worker]["draws"]
    if work == 0:
        work = ledger.works[worker] if ledger.works.size > 0 else 1
    slots[slot]["worker"] = worker
    slots[slot]["work"] = work
    slots[slot]["row"] = row
    slots[slot]["read_step"] = counts[0]["steps"]
    slots[slot]["draw"] = draw
    slots[slot]["arrived"] = 0
    slots[slot]["applied"] = 0
    slots[slot]["start_time"] = np.nan
    slots[slot]["link"] = -1
    if record:
        jobs.worker[row] = worker
        jobs.read_step[row] = counts[0]["steps"]
        jobs.draw[row] = draw
        jobs.assign_time[row] = now
        jobs.start_time[row] = np.nan
        jobs.arrival_time[row] = np.nan
        jobs.fate[row] = _IN_FLIGHT
        if jobs.work.size > 0:
            jobs.work[row] = work
        if jobs.finish_time.size > 0:
            jobs.finish_time[row] = np.nan
        if jobs.fresh.size > 0:
            jobs.fresh[row] = 0
    if workers[worker]["head"] < 0:
        workers[worker]["head"] = slot
    else:
        slots[workers[worker]["tail"]]["link"] = slot
    workers[worker]["tail"] = slot
    if ledger.links.size > 0:
        ledger.transit[slot]["delivered"] = np.nan
        ledger.transit[slot]["way"] = 0
        if ledger.presence[worker]["away"] == 0:
            ready = np.inf
            if is_busy(ledger.server, DOWN, now):
                enqueue_message(ledger.transit, ledger.server, DOWN, slot)
                counts[0]["turns"] = 1
            else:
                ready = received_at(ledger.links, ledger.server, worker, now)
            ledger.transit[slot]["ready"] = ready
    if ledger.ages.size > 0:
        join_youngest(ledger.ages, worker, counts[0]["steps"], now)
    workers[worker]["draws"] = draw + work
    counts[0]["assigned"] = row + 1
    counts[0]["flying"] += 1
    if live:
        ledger.actions[counts[0]["n_acts"]]["work"] = work
        emit_action(ledger, _ASSIGNED, slot, worker, float(draw), row)


@inlined
def abandon_job(ledger, record, live, slot, now, fate):
    """End a job that has not arrived."""
    if ledger.links.size > 0:
        dequeue_message(ledger.transit, ledger.server, slot)
    if record:
        row = ledger.slots[slot]["row"]
        ledger.jobs.arrival_time[row] = now
        ledger.jobs.fate[row] = fate
        if ledger.links.size > 0 and ledger.jobs.start_time[row] > now:
            ledger.jobs.start_time[row] = np.nan  # its model was still on the way
    if live:
        emit_action(ledger, _FINISHED, slot, -1, 0.0, fate)
    ledger.counts[0]["lost"] += fate == _LOST
    ledger.counts[0]["flying"] -= 1
    free_slot(ledger, slot)


@inlined
def drop_job(ledger, record, live, slot):
    """Throw an arrived job away."""
    if record:
        ledger.jobs.fate[ledger.slots[slot]["row"]] = _DROPPED
    if live:
        emit_action(ledger, _FINISHED, slot, -1, 0.0, _DROPPED)
    ledger.counts[0]["dropped"] += 1
    free_slot(ledger, slot)


@inlined
def gather_jobs(ledger, record, worker, now):
    """Put the running job of a worker, and the gradients on their way from it, into its queue.

    They are to be given up there: the worker stops, and its links are free.
    """
    slots, workers, links = ledger.slots, ledger.workers, ledger.links
    slot = workers[worker]["running"]
    if slot >= 0:
        if not record:
            workers[worker]["busy"] += max(0.0, now - slots[slot]["start_time"])
        workers[worker]["running"] = -1
        slots[slot]["link"] = workers[worker]["head"]
        workers[worker]["head"] = slot
    if links.size > 0:
        if links[worker]["head"] >= 0:
            slots[links[worker]["tail"]]["link"] = workers[worker]["head"]
            workers[worker]["head"] = links[worker]["head"]
            links[worker]["head"] = -1
        cut_off(links, ledger.server, worker, now)
        if max(ledger.server[DOWN]["head"], ledger.server[UP]["head"]) >= 0:
            ledger.counts[0]["turns"] = 1


@inlined
def _strike_out(ledger, worker):
    """Take a worker off the list of those that may start: what was assigned now is called off."""
    kept = 0
    for i in range(ledger.counts[0]["n_starting"]):
        ledger.starting[kept] = ledger.starting[i]
        kept += ledger.starting[i] != worker
    ledger.counts[0]["n_starting"] = kept


@noinline
def cancel_jobs(ledger, record, live, worker, now):
    """Call off the running job of a worker, those in its queue, and what waits or is owed to it."""
    counts, slots, workers = ledger.counts, ledger.slots, ledger.workers
    # Where gradients take time on their way, who has delivered one may be at its next job already.
    may_start = workers[worker]["running"] < 0 or ledger.links.size > 0
    if may_start and workers[worker]["head"] >= 0 and not live:
        _strike_out(ledger, worker)
    gather_jobs(ledger, record, worker, now)
    slot = workers[worker]["head"]
    while slot >= 0:
        following = slots[slot]["link"]
        if live:
            emit_action(ledger, _CALLED_OFF, slot, -1, 0.0, 0)
        abandon_job(ledger, record, live, slot, now, _CANCELLED)
        counts[0]["cancelled"] += 1
        slot = following
    workers[worker]["head"] = -1
    ledger.presence[worker]["owed"] = 0
    kept = 0
    for i in range(counts[0]["n_waiting"]):
        ledger.waiting[kept]["worker"] = ledger.waiting[i]["worker"]
        ledger.waiting[kept]["work"] = ledger.waiting[i]["work"]
        kept += ledger.waiting[i]["worker"] != worker
    counts[0]["n_waiting"] = kept


@inlined
def next_job(ledger, record, worker, now):
    """Take the next job of an idle worker off its queue; return its slot, −1 for none."""
    slots, workers = ledger.slots, ledger.workers
    slot = workers[worker]["head"]
    if slot >= 0 and ledger.links.size > 0 and ledger.transit[slot]["ready"] == np.inf:
        return -1  # nobody knows yet when its model will be there
    if slot >= 0:
        workers[worker]["head"] = slots[slot]["link"]
        workers[worker]["running"] = slot
        if ledger.links.size > 0:  # once its model is there
            now = max(now, ledger.transit[slot]["ready"])
        slots[slot]["start_time"] = now
        if record:
            ledger.jobs.start_time[slots[slot]["row"]] = now
    return slot


@inlined
def send_job(ledger, record, worker, now):
    """Send the gradient of the job that `worker` has computed; return the job's slot."""
    slots, workers, links = ledger.slots, ledger.workers, ledger.links
    slot = workers[worker]["running"]
    workers[worker]["running"] = -1
    if slots[slot]["start_time"] > now:  # by rounding: it began at the moment that is now
        slots[slot]["start_time"] = now
        if record:
            ledger.jobs.start_time[slots[slot]["row"]] = now
    if record:
        ledger.jobs.finish_time[slots[slot]["row"]] = now
    else:
        workers[worker]["busy"] += now - slots[slot]["start_time"]
    delivered = np.inf
    if is_busy(ledger.server, UP, now):
        enqueue_message(ledger.transit, ledger.server, UP, slot)
        ledger.counts[0]["turns"] = 1
    else:
        delivered = delivered_at(links, ledger.server, worker, now)
    ledger.transit[slot]["delivered"] = delivered
    slots[slot]["link"] = -1
    if links[worker]["head"] < 0:
        links[worker]["head"] = slot
    else:
        slots[links[worker]["tail"]]["link"] = slot
    links[worker]["tail"] = slot
    return slot


@inlined
def next_delivery(ledger, worker):
    """Return when the next gradient that is on its way from `worker` arrives; infinity for none."""
    slot = ledger.links[worker]["head"]
    return ledger.transit[slot]["delivered"] if slot >= 0 else np.inf


@inlined
def arrive_job(ledger, record, worker, now):
    """Take the finished job of `worker` off it, or off its link; return the job's slot."""
    counts, slots, workers, log = ledger.counts, ledger.slots, ledger.workers, ledger.log
    if ledger.links.size > 0:
        slot = ledger.links[worker]["head"]
        ledger.links[worker]["head"] = slots[slot]["link"]
    else:
        slot = workers[worker]["running"]
        workers[worker]["running"] = -1
        if not record:
            workers[worker]["busy"] += now - slots[slot]["start_time"]
    slots[slot]["arrived"] = 1
    if record:
        log[counts[0]["arrived"]]["row"] = slots[slot]["row"]
        log[counts[0]["arrived"]]["time"] = now
        if ledger.jobs.fresh.size > 0:
            ledger.jobs.fresh[slots[slot]["row"]] = ledger.presence[worker]["forgot"]
            ledger.presence[worker]["forgot"] = 0
    counts[0]["flying"] -= 1
    counts[0]["arrived"] += 1
    counts[0]["arriving"] = slot
    return slot


@inlined
def find_job(ledger, worker, row):
    """Return the slot of a worker's unfinished job by its row, −1 if there is none."""
    slot = ledger.workers[worker]["head"]
    while slot >= 0 and ledger.slots[slot]["row"] != row:
        slot = ledger.slots[slot]["link"]
    return slot


@inlined
def unlink_job(ledger, worker, slot):
    """Take a job off its worker's queue, wherever it stands there."""
    slots, workers = ledger.slots, ledger.workers
    before, following = -1, workers[worker]["head"]
    while following != slot:
        before, following = following, slots[following]["link"]
    if before < 0:
        workers[worker]["head"] = slots[slot]["link"]
    else:
        slots[before]["link"] = slots[slot]["link"]
    if workers[worker]["tail"] == slot:
        workers[worker]["tail"] = before
