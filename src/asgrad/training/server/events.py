"""What the events of a live run mean to its ledger: told as they happen, and once more later.

Telling writes an event into the journal and carries it out. Retelling carries out what stands
there, to write the trace, or to bring a server back to where a checkpoint was taken.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import cache
from types import FunctionType
from typing import Any, NamedTuple

import numpy as np
from numba import typeof, types

from asgrad.engine.simulation.capacity import lacks_capacity
from asgrad.engine.simulation.jobs import find_job, unlink_job
from asgrad.engine.simulation.membership import join_worker, lose_job, mark_offline
from asgrad.engine.simulation.server_state import apply_decisions, dispatch_deferred, find_invalid_decision
from asgrad.engine.simulation.state_arrays import server_state_type
from asgrad.engine.simulation.state_storage import StateStorage
from asgrad.kernels import (
    KernelPointer,
    KernelPointerType,
    compiled,
    entry_point,
    inlined,
    is_compiled,
    precompile,
)
from asgrad.kernels.struct_ref import struct_ref_type
from asgrad.methods.base import RULE, MethodInit
from asgrad.training.event_log import EVENT_DTYPE, DECISION_DTYPE, EventKind, EventLog, LogPage, LogChunk

(
    _BEGUN, _ARRIVED, _WITH_OTHERS, _ALL_TAKEN, _LOST, _LEFT, _JOINED, _STARTED, _RANG, _SENT,
    _FORGOT,
) = map(int, EventKind)  # fmt: skip
# How a call ends.
DONE, STATE_FULL, LOG_FULL, OVERFLOW, MISMATCH, INVALID_DECISION = range(6)
_ASK = -1


class EventRecord(NamedTuple):
    """One event."""

    kind: int
    worker: int
    row: int
    time: float
    start_time: float


@inlined
def _take(ledger, record, live, told):
    """Do in the ledger what an event says; the decisions on an arrival stand in its `out`."""
    counts, slots, now = ledger.counts, ledger.slots, told.time
    counts[0]["n_acts"] = 0
    if told.kind == _BEGUN:
        apply_decisions(ledger, record, live, False, now)
    elif told.kind == _RANG:
        ledger.alarms[told.worker] = np.inf
        counts[0]["arriving"] = -1
        apply_decisions(ledger, record, live, False, now)
    elif told.kind in (_ARRIVED, _WITH_OTHERS):
        slot = counts[0]["arriving"]
        unlink_job(ledger, told.worker, slot)
        slots[slot]["arrived"] = 1
        if record:
            ledger.jobs.start_time[told.row] = told.start_time
            ledger.log[counts[0]["arrived"]]["row"] = told.row
            ledger.log[counts[0]["arrived"]]["time"] = now
        counts[0]["flying"] -= 1
        counts[0]["arrived"] += 1
        apply_decisions(ledger, record, live, told.kind == _WITH_OTHERS, now)
    elif told.kind == _ALL_TAKEN:
        dispatch_deferred(ledger, record, live, now)
    elif told.kind == _LOST:
        if record and told.start_time <= now:
            ledger.jobs.start_time[told.row] = told.start_time
        lose_job(ledger, record, live, find_job(ledger, told.worker, told.row), now)
    elif told.kind == _LEFT:
        mark_offline(ledger, record, told.worker, now)
    elif told.kind == _JOINED:
        join_worker(ledger, record, live, told.worker, now)
    elif told.kind == _STARTED and record:
        ledger.jobs.start_time[told.row] = told.start_time
    elif told.kind == _SENT and record and ledger.jobs.finish_time.size > 0:
        ledger.jobs.finish_time[told.row] = told.start_time


@inlined
def _is_arrival(kind):
    """Say whether an event is the arrival of a gradient."""
    return kind in (_ARRIVED, _WITH_OTHERS)


_LEDGER = server_state_type()
_TOLD = typeof(EventRecord(0, 0, 0, 0.0, 0.0))
_PAGE = struct_ref_type(LogPage(np.zeros(1, EVENT_DTYPE), np.zeros(1, DECISION_DTYPE), np.zeros(2, np.int64)))
_TELL = types.int64(_LEDGER, _PAGE, _TOLD)


@compiled(_TELL)
def _tell(ledger, page, told):
    """Write an event and what was decided on it into the journal, and carry it out; or say why not.

    Nothing is done where there is no room.
    """
    out, filled = ledger.out, page.filled
    n_said = int(out[0, 0])
    if n_said >= out.shape[0]:
        return OVERFLOW
    asked = told.kind in (_ARRIVED, _WITH_OTHERS, _RANG)
    ledger.counts[0]["arriving"] = -1 if told.kind == _RANG else ledger.counts[0]["arriving"]
    if asked and find_invalid_decision(ledger) > 0:
        return INVALID_DECISION
    if filled[0] + 1 > page.events.size or filled[1] + n_said > page.decisions.size:
        return LOG_FULL
    if lacks_capacity(ledger, False, True):
        return STATE_FULL
    event = page.events[filled[0]]
    event["kind"] = told.kind
    event["worker"] = told.worker
    event["row"] = told.row
    event["time"] = told.time
    event["start_time"] = told.start_time
    event["n_said"] = n_said
    for i in range(n_said):
        said = page.decisions[filled[1] + i]
        said["code"] = int(out[i + 1, 0])
        said["target"] = int(out[i + 1, 1])
        said["weight"] = out[i + 1, 2]
    filled[0] += 1
    filled[1] += n_said
    _take(ledger, False, True, told)
    return DONE


@inlined
def _find(ledger, page, decide):
    """Find the job of the next event; return whether its method is to be asked, or what is wrong.

    `filled` counts the events, and what was said on them, that are done.
    """
    event = page.events[page.filled[0]]
    counts = ledger.counts
    counts[0]["pending"] = 1
    kind, worker = int(event["kind"]), int(event["worker"])
    if kind != _BEGUN:
        ledger.out[0, 0] = 0
    if _is_arrival(kind) or kind == _LOST:
        slot = -1
        if 0 <= worker < ledger.workers.size:
            slot = find_job(ledger, worker, event["row"])
        if slot < 0:
            return MISMATCH
        counts[0]["arriving"] = slot
        if _is_arrival(kind) and decide:
            return _ASK
    most = ledger.alarms.size if kind == _RANG else ledger.workers.size
    if kind < 0 or kind > _FORGOT or not 0 <= worker < most:
        return MISMATCH
    return _ASK if kind == _RANG and decide else DONE


@inlined
def _repeat(ledger, page, decide, record, live):
    """Carry out the next event; what was decided on it now must be what was said then."""
    out, filled = ledger.out, page.filled
    event = page.events[filled[0]]
    n_said = int(event["n_said"])
    if not decide and (_is_arrival(event["kind"]) or event["kind"] == _RANG):
        out[0, 0] = n_said
    if n_said != int(out[0, 0]) or n_said >= out.shape[0]:
        return MISMATCH
    for i in range(n_said):
        said = page.decisions[filled[1] + i]
        if not decide:
            out[i + 1, 0] = said["code"]
            out[i + 1, 1] = said["target"]
            out[i + 1, 2] = said["weight"]
        same = out[i + 1, 0] == said["code"] and out[i + 1, 1] == said["target"]
        if not (same and out[i + 1, 2] == said["weight"]):
            return MISMATCH
    if lacks_capacity(ledger, record, live):
        return STATE_FULL
    told = EventRecord(
        int(event["kind"]), int(event["worker"]), event["row"], event["time"], event["start_time"]
    )
    _take(ledger, record, live, told)
    ledger.counts[0]["pending"] = 0
    filled[0] += 1
    filled[1] += n_said
    return DONE


_RETELL = types.int64(
    KernelPointerType(RULE),
    _LEDGER,
    types.int64[::1],  # the method's state
    _PAGE,
    *(types.boolean,) * 3,
)


@compiled(_RETELL)
def _retell(rule, ledger, state, page, decide, record, live):
    """Carry the events of a page out once more; with `decide`, the method is asked again."""
    counts, slots, filled = ledger.counts, ledger.slots, page.filled
    while filled[0] < page.events.size:
        if counts[0]["pending"] == 0:
            found = _find(ledger, page, decide)
            if found == _ASK:
                event = page.events[filled[0]]
                ledger.out[0, 1] = event["time"]
                ledger.out[0, 2] = event["time"] - event["start_time"]
                worker, read_step = -1 - int(event["worker"]), -1
                if event["kind"] != _RANG:
                    slot = counts[0]["arriving"]
                    worker, read_step = int(slots[slot]["worker"]), slots[slot]["read_step"]
                rule(state, worker, read_step, counts[0]["steps"], ledger.out)
            elif found != DONE:
                return found
        status = _repeat(ledger, page, decide, record, live)
        if status != DONE:
            return status
    return DONE


@cache
def _retell_in_python() -> Callable[..., int]:
    """Return `_retell` as plain Python, for a method that is a plain Python class."""
    flag = types.boolean
    pieces = {
        _find: types.int64(_LEDGER, _PAGE, flag),
        _repeat: types.int64(_LEDGER, _PAGE, flag, flag, flag),
    }
    names = {piece.py_func.__name__: entry_point(piece, kind) for piece, kind in pieces.items()}
    return FunctionType(_retell.py_func.__code__, {**globals(), **names})


def reapply_events(books: StateStorage, opening: MethodInit, parts: Iterable[LogChunk], *, decide: bool) -> bool:
    """Carry out in new books what a journal tells; say whether all of it could happen so.

    With `decide`, the method decides again, and must decide as it did; then the books are those of
    a live run. Without, the books record the trace.
    """
    rule: Any = opening.rule
    if decide and not is_compiled(rule):
        loop = _retell_in_python()
    else:
        loop, rule = entry_point(_retell), KernelPointer(rule, RULE) if decide else 0
    for part in parts:
        page = LogPage(*part.arrays(), np.zeros(2, np.int64))
        status = STATE_FULL
        while status == STATE_FULL:
            status = loop(rule, books.state, opening.state, page, decide, books.record, decide)
            if status == STATE_FULL:
                books.grow()
                if decide:
                    books.grow_actions()
        if status != DONE:
            return False
    return True


def record_event(books: StateStorage, journal: EventLog, told: EventRecord) -> int:
    """Tell a live run's books and journal of an event; return DONE, OVERFLOW or WRONG."""
    status = STATE_FULL
    call = get_recorder()
    while status in (STATE_FULL, LOG_FULL):
        status = call(books.laid_out(books.state), journal.page, told)
        if status == STATE_FULL:
            books.grow()
            books.grow_actions()
        elif status == LOG_FULL:
            journal.new_page(int(books.state.out[0, 0]))
    return status


@cache
def get_recorder() -> Callable[..., int]:
    """Return the entry point of `_run_callback`, compiled or loaded when it is first asked for."""
    return entry_point(_tell)


def compile_event_kernels() -> None:
    """Have what a live run needs of this compiled now, or loaded."""
    get_recorder()
    precompile(_retell)
