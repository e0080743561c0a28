"""The event loop of the simulator: virtual time, compiled, no gradient.

The loop's source is also run as plain Python when a method or the worker times are plain Python
classes: one loop, two speeds.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from types import FunctionType
from typing import Any, NamedTuple

import numpy as np
from numba import typeof, types

from asgrad.engine.simulation.aggregation import weigh_entry
from asgrad.engine.simulation.capacity import lacks_capacity
from asgrad.engine.simulation.event_queue import (
    ALARMS_LAST,
    CHANGES_LAST,
    TREE,
    finish_ordinal,
    first_in_subtree,
    first_leaf,
    is_large,
    prefetch_matches,
    reschedule,
)
from asgrad.engine.simulation.jobs import arrive_job, next_delivery, next_job, send_job
from asgrad.engine.simulation.link_queue import dequeue_message
from asgrad.engine.simulation.membership import join_worker, leave_worker
from asgrad.engine.simulation.server_state import apply_decisions, find_invalid_decision
from asgrad.engine.simulation.state_arrays import server_state_type
from asgrad.kernels import KernelPointer, KernelPointerType, compiled, entry_point, inlined, is_compiled
from asgrad.kernels.struct_ref import struct_ref_type
from asgrad.kernels.timestamps import is_later, due_correction, rounding_error, from_ordinal
from asgrad.kernels.vectors import prefetch
from asgrad.methods.base import RULE
from asgrad.times.base import NO_CHANGES, NO_SLOWING, SECONDS, Changes, Clock, Slowing
from asgrad.times.links import DOWN, delivered_at, received_at
from asgrad.times.outages import next_change
from asgrad.times.phases import slowness

# The clock: the present moment; the last job's time; the remainder, which added to the moment gives
# the true sum of all the times that led to the arrival that is dealt with. An arrival is its job's
# start plus its time, rounded, to the bit; but what rounding takes is added again once it counts,
# so that the error does not grow with the number of jobs.
NOW, DURATION, REMAINDER = range(3)
# What a call of the loop ends with.
GROW, PAUSE, STEPS, JOBS, TIME, STALLED, BAD_TIME, OVERFLOW, CHANGE, INVALID = range(10)
CONTINUE = -1
_BUSY = -2
UNLIMITED = 2**62
# What waits to be done: nothing; what was decided; workers may have to start a job.
_NOTHING, _DECIDED, _STARTING = range(3)
_INFINITE = np.inf


class QueueLayout(NamedTuple):
    """Where in the tournament the events of each kind begin; from 0 on, the ends of computations.

    A kind that a run has not begins where the next one does.
    """

    sending: int
    """Gradients arrive that were on their way, one line a worker."""
    turns: int
    """The server's link is free for who waits, one line each way."""
    changes: int
    """Workers go, or come back, one line a worker."""
    alarms: int

    @classmethod
    def of(cls, watch: Clock) -> QueueLayout:
        """Return the lines of a run."""
        n_workers = watch.scales.size
        turns = n_workers + watch.links.size
        changes = turns + (2 if watch.server["seconds"].any() else 0)
        return cls(n_workers, turns, changes, changes + watch.changes.own.size)


class TimingModel(NamedTuple):
    """What the workers' times are computed from, see `Clock`."""

    scales: np.ndarray
    shape: float
    key: int
    slowing: Slowing
    changes: Changes
    lines: QueueLayout


class LoopLimits(NamedTuple):
    """Where a call of the loop ends: after so many steps, arrivals, at a moment, or for a pause.

    That comes after so many events, since a run may have no arrivals for a long time.
    """

    steps: int
    jobs: int
    time: float
    pause: int


@inlined
def _take_event(ledger, tree, clock, record, lines, ends):
    """Take what comes next, at its moment, as far as no one has to be asked; or end the call.

    `counts` then says what waits to be done, in `pending`, and which job arrived, in `arriving`.
    """
    counts = ledger.counts
    if counts[0]["steps"] >= ends.steps:
        return STEPS
    if counts[0]["arrived"] >= ends.jobs:
        return JOBS
    if counts[0]["happened"] >= ends.pause:
        return PAUSE
    time = from_ordinal(tree[1]["finish"])
    waits = counts[0]["flying"] > 0 or counts[0]["n_away"] > 0
    if time == _INFINITE and (not waits or ends.time == _INFINITE):
        return STALLED  # else time passes while the server waits for what never comes
    if is_later(time, ends.time):
        clock[NOW] = ends.time
        return TIME
    if is_later(time, clock[NOW]):
        counts[0]["max_flying"] = max(counts[0]["max_flying"], counts[0]["flying"])
        clock[NOW] = min(time, ends.time)
    counts[0]["happened"] += 1
    line = first_leaf(tree, clock[NOW])
    worker = line
    if line < ledger.workers.size and ledger.links.size == 0:
        finished = from_ordinal(finish_ordinal(tree, line))
        clock[REMAINDER] = ledger.workers[line]["remainder"] + (finished - clock[NOW])
    else:
        clock[REMAINDER] = 0.0
        if line < lines.sending or line >= lines.turns:
            return _take_other(ledger, tree, clock, record, lines, line)
        worker -= lines.sending
    arrive_job(ledger, record, worker, clock[NOW])
    if ledger.links.size > 0:
        reschedule(tree, counts[0]["started"], line, next_delivery(ledger, worker))
        counts[0]["started"] += 1
    counts[0]["pending"] = _DECIDED
    return CONTINUE


@inlined
def _take_other(ledger, tree, clock, record, lines, line):
    """Take an event that is no arrival, as only runs with links, outages or alarms have."""
    counts = ledger.counts
    if line >= lines.alarms:
        ledger.alarms[line - lines.alarms] = _INFINITE
        reschedule(tree, ALARMS_LAST, line, _INFINITE)
        counts[0]["alarm"] = line - lines.alarms
        counts[0]["arriving"] = -1
        counts[0]["pending"] = _DECIDED
        return CONTINUE
    if line >= lines.changes:
        counts[0]["worker"] = line - lines.changes
        return CHANGE
    counts[0]["n_starting"] = 0
    counts[0]["n_alarmed"] = 0
    counts[0]["pending"] = _STARTING
    if line >= lines.turns:
        counts[0]["turns"] = 1
        return CONTINUE
    send_job(ledger, record, line, clock[NOW])
    # One that is on its way already keeps its place in line.
    if ledger.links[line]["head"] == ledger.links[line]["tail"]:
        reschedule(tree, counts[0]["started"], lines.sending + line, next_delivery(ledger, line))
        counts[0]["started"] += 1
    ledger.starting[0] = line
    counts[0]["n_starting"] = 1
    return CONTINUE


@inlined
def _carry_out(ledger, tree, clock, record, lines):
    """Carry out what was decided, if there is room for it."""
    counts, out = ledger.counts, ledger.out
    if int(out[0, 0]) >= out.shape[0]:
        return OVERFLOW
    wrong = find_invalid_decision(ledger)
    if wrong > 0:
        counts[0]["draw"] = wrong
        return INVALID
    if lacks_capacity(ledger, record, False):
        return GROW
    apply_decisions(ledger, record, False, False, clock[NOW])
    for i in range(counts[0]["n_alarmed"]):
        alarm = ledger.alarmed[i]
        reschedule(tree, ALARMS_LAST, lines.alarms + alarm, ledger.alarms[alarm])
    return CONTINUE


@inlined
def _begin(ledger, tree, clock, record, lines, worker):
    """Let a worker take its next job; return the job's slot, −1 for none, `_BUSY` if it has one."""
    if ledger.links.size > 0 and ledger.links[worker]["head"] < 0:
        line = lines.sending + worker
        if from_ordinal(finish_ordinal(tree, line)) < _INFINITE:  # what was on its way was called off
            reschedule(tree, ledger.counts[0]["started"], line, _INFINITE)
    if ledger.workers[worker]["running"] >= 0:
        return _BUSY
    return next_job(ledger, record, worker, clock[NOW])


@inlined
def _schedule(ledger, tree, scales, clock, worker, slot, duration):
    """Say when a worker will have finished the job that it has begun, if any; False: it is bad."""
    counts, slots, workers = ledger.counts, ledger.slots, ledger.workers
    finish = _INFINITE
    if slot >= 0:
        if not duration >= 0:
            counts[0]["worker"] = worker
            counts[0]["draw"] = slots[slot]["draw"]
            clock[DURATION] = duration
            return False
        now, remainder = slots[slot]["start_time"], clock[REMAINDER]
        again = due_correction(now, remainder)
        duration += again
        finish = now + duration
        if finish < _INFINITE:  # a job that never ends leaves no remainder
            workers[worker]["remainder"] = remainder - again + rounding_error(now, duration)
    reschedule(tree, counts[0]["started"], worker, finish)
    counts[0]["started"] += 1
    if is_large(tree):
        # Over links a worker begins a job when its last has arrived, and is idle when that is sent.
        has_sent = ledger.links.size > 0 and slot >= 0
        _prefetch_events(ledger, tree, scales, worker + has_sent * workers.size)
    return True


@inlined
def _prefetch_events(ledger, tree, scales, line):
    """Prefetch what coming events will touch, after one of `line`.

    With many workers an event misses the cache a dozen times. The first among a 64th of the lines
    is some 64 events away; it can have changed only in the part of the tree around `line`. A job's
    slot is asked for later, when its worker's record is there.
    """
    slots, workers, entries, links = ledger.slots, ledger.workers, ledger.entries, ledger.links
    coming = first_in_subtree(tree, line, 64) % workers.size
    prefetch(workers, coming)
    prefetch(scales, coming)
    prefetch_matches(tree, coming)
    if links.size > 0:
        prefetch(links, coming)
        prefetch(links, coming + 1)  # a record may lie in two lines
        prefetch(ledger.presence, coming)
        prefetch_matches(tree, workers.size + coming)
    # Where a table has an entry a worker, or two, the first and the last of them begin here.
    others = entries.size - workers.size
    if others >= 0:
        prefetch(entries, coming)
        prefetch(entries, others + coming)
    sooner = first_in_subtree(tree, line, 8) % workers.size
    slot = workers[sooner]["running"]
    if links.size > 0:
        slot = max(0, slot if slot >= 0 else links[sooner]["head"])
        prefetch(ledger.transit, slot)
    if slot >= 0:
        prefetch(slots, slot)
        if others >= 0:
            prefetch(slots, max(0, entries[sooner]["tail"]))
            prefetch(slots, max(0, entries[others + sooner]["tail"]))


_LEDGER, _TREE, _ENDS = server_state_type(), typeof(np.zeros(1, TREE)), typeof(LoopLimits(1, 1, 1.0, 1))
_CLOCK, _LINES = types.float64[::1], typeof(QueueLayout(1, 1, 1, 1))
_SLOWING, _CHANGES = struct_ref_type(NO_SLOWING), struct_ref_type(NO_CHANGES)


@inlined
def _n_jobs(ledger, worker):
    """Count the unfinished jobs of a worker."""
    n_jobs = 1 if ledger.workers[worker]["running"] >= 0 else 0
    slot = ledger.workers[worker]["head"]
    while slot >= 0:
        n_jobs += 1
        slot = ledger.slots[slot]["link"]
    slot = ledger.links[worker]["head"] if ledger.links.size > 0 else -1
    while slot >= 0:
        n_jobs += 1
        slot = ledger.slots[slot]["link"]
    return n_jobs


CHANGING = types.int64(_LEDGER, _TREE, _CHANGES, types.int64, _CLOCK, types.boolean, _LINES)


@compiled(CHANGING)
def change_membership(ledger, tree, changes, key, clock, record, lines):
    """Let the worker whose turn it is go, or come back, if there is room for what follows."""
    counts = ledger.counts
    worker, now = counts[0]["worker"], clock[NOW]
    counts[0]["n_orphans"] = 0
    if ledger.presence[worker]["away"] == 0:
        counts[0]["n_orphans"] = _n_jobs(ledger, worker)
    ledger.out[0, 0] = 0
    full = lacks_capacity(ledger, record, False)
    if full:
        return GROW
    counts[0]["n_orphans"] = 0
    counts[0]["n_alarmed"] = 0
    counts[0]["arriving"] = -1
    if ledger.presence[worker]["away"] == 0:
        leave_worker(ledger, record, worker, now)
        ledger.starting[counts[0]["n_starting"]] = worker  # so that it is seen to be idle
        counts[0]["n_starting"] += 1
    else:
        join_worker(ledger, record, False, worker, now)
    reschedule(tree, CHANGES_LAST, lines.changes + worker, next_change(changes, key, worker))
    counts[0]["pending"] = _STARTING
    if counts[0]["flying"] == 0 and counts[0]["n_away"] == 0 and ledger.alarms.size == 0:
        return STALLED
    return CONTINUE


TURNING = types.void(_LEDGER, _TREE, types.float64, _LINES)


@compiled(TURNING)
def serve_link(ledger, tree, now, lines):
    """Where the server's link is free let the next message go, and say when it is free again."""
    counts, slots, starting = ledger.counts, ledger.slots, ledger.starting
    links, server, transit = ledger.links, ledger.server, ledger.transit
    for way in range(server.size):
        slot = server[way]["head"]
        if slot >= 0 and not is_later(server[way]["free"], now):
            dequeue_message(transit, server, slot)
            worker = slots[slot]["worker"]
            if way == DOWN:
                transit[slot]["ready"] = received_at(links, server, worker, now)
                starting[counts[0]["n_starting"]] = worker
                counts[0]["n_starting"] += 1
            else:
                transit[slot]["delivered"] = delivered_at(links, server, worker, now)
                if links[worker]["head"] == slot:
                    moment = transit[slot]["delivered"]
                    reschedule(tree, counts[0]["started"], lines.sending + worker, moment)
                    counts[0]["started"] += 1
        free = server[way]["free"] if server[way]["head"] >= 0 else _INFINITE
        if from_ordinal(finish_ordinal(tree, lines.turns + way)) != free:
            reschedule(tree, 0, lines.turns + way, free)  # of one moment it comes first
    counts[0]["turns"] = 0


class EventCalls(NamedTuple):
    """The functions that the event loop calls, or the addresses of compiled ones.

    Where all workers stay nobody calls `change_membership`, and it is not compiled; nor is `serve_link` where
    the server's link is never busy.
    """

    rule: Any
    """Of the method."""
    seconds: Any
    """Of the worker times."""
    change: Any
    take_turns: Any


_SIGNATURE = types.int64(
    types.NamedTuple([KernelPointerType(kind) for kind in (RULE, SECONDS, CHANGING, TURNING)], EventCalls),
    _LEDGER,
    _TREE,
    types.int64[::1],  # the method's state
    struct_ref_type(TimingModel(np.zeros(1), 1.0, 1, NO_SLOWING, NO_CHANGES, QueueLayout(1, 1, 1, 1))),
    _CLOCK,
    types.boolean,  # record
    _ENDS,
)


@compiled(_SIGNATURE)
def run(calls, ledger, tree, state, pace, clock, record, ends):
    """Play events until a limit, a lack of room or a pause; everything is left ready to go on."""
    counts, slots, out = ledger.counts, ledger.slots, ledger.out
    status = CONTINUE
    while status == CONTINUE:
        if counts[0]["pending"] == _NOTHING:
            status = _take_event(ledger, tree, clock, record, pace.lines, ends)
            if status == CHANGE:
                status = calls.change(
                    ledger, tree, pace.changes, pace.key, clock, record, pace.lines
                )
            if status != CONTINUE:
                break
            slot = counts[0]["arriving"]
            if counts[0]["pending"] == _DECIDED:
                out[0, 0] = 0
                out[0, 1] = clock[NOW]
                if slot >= 0:
                    out[0, 2] = clock[NOW] - slots[slot]["start_time"]
                    worker, read_step = slots[slot]["worker"], slots[slot]["read_step"]
                    calls.rule(state, worker, read_step, counts[0]["steps"], out)
                else:
                    out[0, 2] = np.nan
                    calls.rule(state, -1 - counts[0]["alarm"], -1, counts[0]["steps"], out)
        if counts[0]["pending"] == _DECIDED:
            status = _carry_out(ledger, tree, clock, record, pace.lines)
            if status != CONTINUE:
                break
        counts[0]["pending"] = _NOTHING
        if counts[0]["turns"] != 0:
            calls.take_turns(ledger, tree, clock[NOW], pace.lines)
        for i in range(counts[0]["n_starting"]):
            worker = ledger.starting[i]
            slot = _begin(ledger, tree, clock, record, pace.lines, worker)
            if slot == _BUSY:
                continue
            duration = 0.0
            if slot >= 0:
                draw, start = slots[slot]["draw"], slots[slot]["start_time"]
                duration = calls.seconds(pace.scales, pace.shape, pace.key, worker, draw, start)
                duration *= slowness(pace.slowing, pace.key, worker, draw, start)
                duration *= slots[slot]["work"]
            if not _schedule(ledger, tree, pace.scales, clock, worker, slot, duration):
                return BAD_TIME
    counts[0]["max_flying"] = max(counts[0]["max_flying"], counts[0]["flying"])
    return status


class EventLoop(NamedTuple):
    """The event loop, and what it calls."""

    run: Callable[..., int]
    calls: EventCalls

    @classmethod
    def of(cls, rule: Any, seconds: Any, lines: QueueLayout) -> EventLoop:
        """Return the compiled loop, or its source as plain Python where a function is plain Python.

        The pieces that it calls are machine code there as well.
        """
        compiles = is_compiled(rule) and is_compiled(seconds)
        made: Callable[..., Any] = KernelPointer if compiles else entry_point
        own = (
            made(change_membership, CHANGING) if lines.changes < lines.alarms else 0,
            made(serve_link, TURNING) if lines.turns < lines.changes else 0,
        )
        if compiles:
            calls = EventCalls(KernelPointer(rule, RULE), KernelPointer(seconds, SECONDS), *own)
            return cls(entry_point(run, _SIGNATURE), calls)
        return cls(_run_in_python(), EventCalls(rule, seconds, *own))

    @property
    def is_compiled(self) -> bool:
        """Whether it is machine code."""
        return isinstance(self.calls.rule, KernelPointer)


@cache
def _run_in_python() -> Callable[..., int]:
    """Return the source of `run` as plain Python, over compiled pieces."""
    i8, f8, flag = types.int64, types.float64, types.boolean
    pieces = {
        _take_event: i8(_LEDGER, _TREE, _CLOCK, flag, _LINES, _ENDS),
        _carry_out: i8(_LEDGER, _TREE, _CLOCK, flag, _LINES),
        _begin: i8(_LEDGER, _TREE, _CLOCK, flag, _LINES, i8),
        _schedule: flag(_LEDGER, _TREE, f8[::1], _CLOCK, i8, i8, f8),
        slowness: f8(_SLOWING, i8, i8, i8, f8),
    }
    names = {piece.py_func.__name__: entry_point(piece, kind) for piece, kind in pieces.items()}
    return FunctionType(run.py_func.__code__, {**globals(), **names})


@compiled(types.void(_LEDGER, _TREE, _CHANGES, types.int64, _LINES))
def schedule_initial_events(ledger, tree, changes, key, lines):
    """Enter the first alarms, and when each worker goes first, into the tournament."""
    for alarm in range(ledger.alarms.size):
        reschedule(tree, ALARMS_LAST, lines.alarms + alarm, ledger.alarms[alarm])
    for worker in range(changes.own.size):
        moment = next_change(changes, key, worker)
        reschedule(tree, CHANGES_LAST, lines.changes + worker, moment)


@compiled(types.void(_LEDGER, types.boolean))
def close_entries(ledger, record):
    """At the end of a run, note the steps that the gradients still held have entered."""
    for entry in range(ledger.entries.size):
        weigh_entry(ledger, record, False, entry, 0.0)
