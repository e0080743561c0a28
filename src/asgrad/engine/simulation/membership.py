"""Who is there to be given a job, and who takes over those of a worker that is not. Compiled."""

from __future__ import annotations

import numpy as np

from asgrad.engine.simulation.jobs import add_job, gather_jobs, abandon_job, unlink_job
from asgrad.kernels import noinline, inlined
from asgrad.methods.ages import join_youngest, leave, next_younger
from asgrad.trace.tables import JobStatus

_LOST = int(JobStatus.LOST)


@inlined
def assign(ledger, record, live, deferred, worker, work, now):
    """Assign a job, or, `deferred`, note that it waits; an idle worker is to start it."""
    counts = ledger.counts
    if deferred:
        ledger.waiting[counts[0]["n_waiting"]]["worker"] = worker
        ledger.waiting[counts[0]["n_waiting"]]["work"] = work
        counts[0]["n_waiting"] += 1
        if ledger.ages.size > 0:
            leave(ledger.ages, worker)
        return
    heir = worker
    if ledger.idle.size > 0:
        heir = _first_in_line(ledger, worker)
    elif counts[0]["n_away"] > 0 and ledger.presence[worker]["away"] != 0:
        heir = _lose_at_once(ledger, record, live, worker, work, now)
    if heir >= 0:
        add_job(ledger, record, live, heir, work, now)
        if not live and ledger.workers[heir]["running"] < 0:
            ledger.starting[counts[0]["n_starting"]] = heir
            counts[0]["n_starting"] += 1


@inlined
def _line_up(ledger, worker):
    """Let a worker wait behind all others, unless it is away, has a job, or waits already."""
    # In a live run all its jobs stand in its queue; here one may be in work, or on its way.
    has_job = ledger.workers[worker]["head"] >= 0 or ledger.workers[worker]["running"] >= 0
    has_job = has_job or (ledger.links.size > 0 and ledger.links[worker]["head"] >= 0)
    is_free = ledger.presence[worker]["away"] == 0 and not has_job
    if is_free and next_younger(ledger.idle, worker) == worker:
        join_youngest(ledger.idle, worker, 0, 0.0)


@noinline
def _first_in_line(ledger, worker):
    """Let a worker line up; return who gets a job in its place, −1: nobody waits, it is owed."""
    _line_up(ledger, worker)
    first = next_younger(ledger.idle, ledger.workers.size)
    if first == ledger.workers.size:
        ledger.counts[0]["owed"] += 1
        return -1
    leave(ledger.idle, first)
    return first


@noinline
def _lose_at_once(ledger, record, live, worker, work, now):
    """Give a job to a worker that is away, as the trace is to say, and lose it; return the heir."""
    add_job(ledger, record, live, worker, work, now)
    slot = ledger.workers[worker]["tail"]
    unlink_job(ledger, worker, slot)
    return _lose_to_heir(ledger, record, live, slot, worker, now)


@inlined
def _lose_to_heir(ledger, record, live, slot, worker, now):
    """Mark a job of `worker` as lost; return who gets one in its place, −1: it is owed.

    The worker itself, if it is there. If it is gone, a method with `any_worker` has the job given
    to one of the workers that are there, each in its turn, since the queue of a worker that goes
    would otherwise grow from heir to heir. For other methods one, and no more, is owed to it.
    """
    counts, presence = ledger.counts, ledger.presence
    work = ledger.slots[slot]["work"]
    abandon_job(ledger, record, live, slot, now, _LOST)
    if ledger.ages.size > 0:
        leave(ledger.ages, worker)
    if presence[worker]["away"] == 0 or ledger.idle.size > 0:  # `assign` knows whose turn it is
        return worker
    if counts[0]["any_worker"] == 0:
        presence[worker]["owed"] = work
        return -1
    for _ in range(presence.size):
        heir = counts[0]["heir"]
        counts[0]["heir"] = (heir + 1) % presence.size
        if presence[heir]["away"] == 0:
            return heir
    counts[0]["owed"] += 1
    return -1


@inlined
def lose_job(ledger, record, live, slot, now):
    """End a job whose worker failed; another in its place is given out, or owed."""
    counts, slots = ledger.counts, ledger.slots
    worker, work = int(slots[slot]["worker"]), int(slots[slot]["work"])
    unlink_job(ledger, worker, slot)
    counts[0]["n_starting"] = 0
    _replace_job(ledger, record, live, slot, worker, work, now)


@inlined
def _replace_job(ledger, record, live, slot, worker, work, now):
    """Mark a job as lost, and give its heir one in its place."""
    if ledger.works.size > 0 and work == ledger.works[worker]:
        work = 0  # of as many gradients as are usual for the heir
    heir = _lose_to_heir(ledger, record, live, slot, worker, now)
    if heir >= 0:
        assign(ledger, record, live, False, heir, work, now)


@inlined
def mark_offline(ledger, record, worker, now):
    """Note that a worker takes no more jobs."""
    counts, presence = ledger.counts, ledger.presence
    if presence[worker]["away"] == 0:
        presence[worker]["away"] = 1
        counts[0]["n_away"] += 1
        if ledger.absent.size > 0:
            ledger.absent[worker] = 1
        presence[worker]["forgot"] = 1
        if ledger.idle.size > 0:
            leave(ledger.idle, worker)
        if record:
            row = counts[0]["n_absences"]
            ledger.absences[row]["worker"] = worker
            ledger.absences[row]["begin"] = now
            ledger.absences[row]["end"] = np.nan
            presence[worker]["row"] = row
            counts[0]["n_absences"] = row + 1


@inlined
def leave_worker(ledger, record, worker, now):
    """Let a simulated worker go; all that it has is lost, the oldest first."""
    slots, workers = ledger.slots, ledger.workers
    mark_offline(ledger, record, worker, now)
    ledger.counts[0]["n_starting"] = 0
    gather_jobs(ledger, record, worker, now)
    slot = workers[worker]["head"]
    workers[worker]["head"] = -1
    while slot >= 0:
        following, work = slots[slot]["link"], int(slots[slot]["work"])
        _replace_job(ledger, record, False, slot, worker, work, now)
        slot = following


@inlined
def join_worker(ledger, record, live, worker, now):
    """Let a worker that was away be given jobs again, and at once what could not be given out."""
    counts, presence = ledger.counts, ledger.presence
    if presence[worker]["away"] != 0:
        presence[worker]["away"] = 0
        counts[0]["n_away"] -= 1
        if ledger.absent.size > 0:
            ledger.absent[worker] = 0
        if ledger.idle.size > 0:
            _line_up(ledger, worker)
        if record:
            ledger.absences[presence[worker]["row"]]["end"] = now
    work = presence[worker]["owed"]
    n_jobs = 1 if work > 0 else 0
    presence[worker]["owed"] = 0
    if counts[0]["any_worker"] != 0:
        n_jobs, work = counts[0]["owed"], 0
        counts[0]["owed"] = 0
    else:
        for i in range(counts[0]["n_waiting"]):
            if ledger.waiting[i]["worker"] == worker:  # it gets its job there
                n_jobs = 0
    counts[0]["n_starting"] = 0
    for _ in range(n_jobs):
        assign(ledger, record, live, False, worker, work, now)
