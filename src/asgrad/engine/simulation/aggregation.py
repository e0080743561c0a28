"""What becomes of gradients that have arrived: the batch, the table, the steps. Compiled.

A gradient waits in the batch, for the coming step alone, or in an entry of the table, from which it
enters every step while the entry has a weight. Both are lists of slots, chained by `link`.
"""

from __future__ import annotations

from asgrad.engine.simulation.jobs import drop_job, free_slot, emit_action
from asgrad.engine.simulation.state_arrays import ActionCode
from asgrad.kernels import inlined
from asgrad.trace.tables import JobStatus

_USED = int(JobStatus.APPLIED)

_ROW = int(ActionCode.ROW)
_SHOWN = int(ActionCode.SHOWN)
_STEP = int(ActionCode.STEP)
_FINISHED = int(ActionCode.FINISHED)
_APPLIED = int(ActionCode.APPLIED)
_HELD = int(ActionCode.HELD)
_CLEARED = int(ActionCode.CLEARED)


@inlined
def apply_job(ledger, record, live, slot, weight):
    """Put an arrived job into the batch of the coming step."""
    counts, slots = ledger.counts, ledger.slots
    if live:
        emit_action(ledger, _APPLIED, slot, -1, weight, 0)
    elif not record:
        _start_count(slots, slot)
    slots[slot]["weight"] = weight
    slots[slot]["link"] = -1
    if counts[0]["batch_head"] < 0:
        counts[0]["batch_head"] = slot
    else:
        slots[counts[0]["batch_tail"]]["link"] = slot
    counts[0]["batch_tail"] = slot
    counts[0]["kept"] += 1


@inlined
def _start_count(slots, slot):
    """Let a slot stand for one gradient, the first of those that `_join_last` counts there."""
    slots[slot]["row"] = 1
    slots[slot]["draw"] = slots[slot]["read_step"]


@inlined
def _join_last(ledger, slot, entry):
    """Count a held gradient in the slot of its entry's last one, if that is of the same worker.

    Without a record nobody asks for single gradients, and with many workers those of an entry lie
    far apart in memory. The slot's `row` says for how many gradients it stands that no step has
    used, `draw` is the sum of the steps that they have read, and `read_step` the first of these.
    """
    slots, entries, step = ledger.slots, ledger.entries, ledger.counts[0]["steps"]
    last, weight = entries[entry]["tail"], entries[entry]["weight"]
    if weight != 0 and _counts_since(ledger, entry, last) < step:
        _use_gradient(ledger, False, last, entry, _counts_since(ledger, entry, last), step, weight)
    if slots[last]["applied"] != 0:
        slots[last]["applied"] = 0
        slots[last]["row"] = 0
        slots[last]["draw"] = 0
        slots[last]["read_step"] = slots[slot]["read_step"]
    slots[last]["row"] += 1
    slots[last]["draw"] += slots[slot]["read_step"]
    slots[last]["read_step"] = min(slots[last]["read_step"], slots[slot]["read_step"])
    slots[last]["since"] = step
    free_slot(ledger, slot)


@inlined
def hold_job(ledger, record, live, slot, entry):
    """Add an arrived job to an entry of the table."""
    slots, entries = ledger.slots, ledger.entries
    if live:
        emit_action(ledger, _HELD, slot, entry, 0.0, entries[entry]["used"])
    elif not record:
        _start_count(slots, slot)
        last = entries[entry]["tail"] if entries[entry]["head"] >= 0 else slot
        if last != slot and slots[last]["worker"] == slots[slot]["worker"]:
            _join_last(ledger, slot, entry)
            return
    slots[slot]["link"] = -1
    slots[slot]["since"] = ledger.counts[0]["steps"]
    if entries[entry]["head"] < 0:
        entries[entry]["head"] = slot
    else:
        slots[entries[entry]["tail"]]["link"] = slot
    entries[entry]["tail"] = slot
    entries[entry]["touched"] = 1
    ledger.counts[0]["kept"] += 1


@inlined
def _use_gradient(ledger, record, slot, entry, first_step, end_step, weight):
    """Note that a job's gradient entered steps first_step <= s < end_step with this weight."""
    counts, slots, workers, rows = ledger.counts, ledger.slots, ledger.workers, ledger.rows
    if slots[slot]["applied"] == 0:
        slots[slot]["applied"] = 1
        if not record:  # in a trace the contributions say which jobs were applied
            worker, n_gradients = slots[slot]["worker"], slots[slot]["row"]
            workers[worker]["applied"] += n_gradients
            workers[worker]["delay"] += n_gradients * first_step - slots[slot]["draw"]
            longest = first_step - slots[slot]["read_step"]
            counts[0]["max_delay"] = max(counts[0]["max_delay"], longest)
    if record:
        row = counts[0]["rows"]
        rows.job[row] = slots[slot]["row"]
        rows.entry[row] = entry
        rows.first_step[row] = first_step
        rows.end_step[row] = end_step
        rows.weight[row] = weight
        counts[0]["rows"] += 1


@inlined
def _counts_since(ledger, entry, slot):
    """Return from which step on a held gradient counts with its entry's present weight."""
    return max(ledger.slots[slot]["since"], ledger.entries[entry]["since"])


@inlined
def weigh_entry(ledger, record, live, entry, weight):
    """Change the weight of an entry from the coming step on; rows with the old one are closed.

    With many workers the gradients of an entry lie far apart in memory, so they are looked at only
    where it matters: for the rows of a trace, and when what they were used for comes to its end.
    """
    entries, step = ledger.entries, ledger.counts[0]["steps"]
    old = entries[entry]["weight"]
    slot = entries[entry]["head"]
    while slot >= 0 and old != 0 and (record or weight == 0):
        since = _counts_since(ledger, entry, slot)
        if since < step:
            _use_gradient(ledger, record, slot, entry, since, step, old)
        slot = ledger.slots[slot]["link"]
    if old == 0 or record or live:
        entries[entry]["since"] = step
    entries[entry]["weight"] = weight
    entries[entry]["touched"] = 1


@inlined
def clear_entry(ledger, record, live, entry):
    """Empty an entry; a job that never entered a step is dropped."""
    slots, entries = ledger.slots, ledger.entries
    weigh_entry(ledger, record, live, entry, 0.0)
    slot = entries[entry]["head"]
    while slot >= 0:
        following = slots[slot]["link"]
        if slots[slot]["applied"] == 0:
            if not (record or live):
                ledger.counts[0]["dropped"] += slots[slot]["row"] - 1
            drop_job(ledger, record, live, slot)
        else:
            free_slot(ledger, slot)
        ledger.counts[0]["kept"] -= 1
        slot = following
    entries[entry]["head"] = -1
    entries[entry]["used"] = 0
    if live:
        emit_action(ledger, _CLEARED, -1, entry, 0.0, 0)


@inlined
def take_step(ledger, record, live, now):
    """Take a step: the jobs of the batch are applied and the batch is emptied."""
    counts, slots = ledger.counts, ledger.slots
    step = counts[0]["steps"]
    if live:
        slot = counts[0]["batch_head"]
        while slot >= 0:
            emit_action(ledger, _ROW, slot, -1, slots[slot]["weight"], 0)
            slot = slots[slot]["link"]
        for entry in range(ledger.entries.size):
            if ledger.entries[entry]["touched"] != 0:
                _tell_entry(ledger, entry)
        emit_action(ledger, _STEP, -1, -1, 0.0, 0)
    slot = counts[0]["batch_head"]
    while slot >= 0:
        following = slots[slot]["link"]
        _use_gradient(ledger, record, slot, -1, step, step + 1, slots[slot]["weight"])
        if live:
            emit_action(ledger, _FINISHED, slot, -1, 0.0, _USED)
        free_slot(ledger, slot)
        counts[0]["kept"] -= 1
        slot = following
    counts[0]["batch_head"] = -1
    if live:
        for entry in range(ledger.entries.size):
            if ledger.entries[entry]["touched"] != 0:
                _finish_entry(ledger, entry)
    if record:
        ledger.step_times[step] = now
    counts[0]["steps"] = step + 1


@inlined
def _tell_entry(ledger, entry):
    """Tell what a table entry that has changed brings into the coming step.

    A gradient that starts to count is told; if it counted before, with another weight, its entry
    has it already. Where none starts, an entry that has lost its weight, or its gradients, leaves.
    """
    entries, slots, step = ledger.entries, ledger.slots, ledger.counts[0]["steps"]
    weight = entries[entry]["weight"]
    carried = 0
    slot = entries[entry]["head"]
    while slot >= 0:
        if slots[slot]["applied"] != 0:
            carried = 1
        slot = slots[slot]["link"]
    starts = False
    slot = entries[entry]["head"]
    while slot >= 0 and weight != 0:
        if _counts_since(ledger, entry, slot) == step:
            code = _ROW if slots[slot]["applied"] == 0 else _SHOWN
            emit_action(ledger, code, slot, entry, weight, carried)
            starts = True
        slot = slots[slot]["link"]
    gone = weight == 0 or entries[entry]["head"] < 0
    if not starts and entries[entry]["shown"] != 0 and gone:
        emit_action(ledger, _SHOWN, -1, entry, 0.0, 1)
    entries[entry]["shown"] = 0.0 if gone else weight


@inlined
def _finish_entry(ledger, entry):
    """Note, after a step, which of an entry's gradients it has used for the first time."""
    slots, step = ledger.slots, ledger.counts[0]["steps"]
    slot = ledger.entries[entry]["head"]
    while slot >= 0 and ledger.entries[entry]["weight"] != 0:
        if slots[slot]["applied"] == 0 and _counts_since(ledger, entry, slot) == step:
            slots[slot]["applied"] = 1
            ledger.entries[entry]["used"] = 1
            emit_action(ledger, _FINISHED, slot, entry, 0.0, _USED)
        slot = slots[slot]["link"]
    ledger.entries[entry]["touched"] = 0
