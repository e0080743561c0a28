# mypy: allow-untyped-defs
"""The replay plan: the order of gradients and steps, derived from the trace alone."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from numba import types

from asgrad.errors import TraceError
from asgrad.kernels import compiled
from asgrad.trace import JobStatus, Trace

USED, SEEN = 1, 2
_STEP_BITS = 32
_EMPTY = np.zeros(0, np.int64)


class Plan(NamedTuple):
    """The contributions of a trace in execution order, and the slot of each model version.

    The fields from `entry` to `fresh` have one element per row. A row without a job removes a table
    entry from the sum.
    """

    first_row: np.ndarray
    """int64 of shape (n_steps + 1,): step s uses rows first_row[s] <= row < first_row[s + 1]."""
    entry: np.ndarray
    """int64: the table entry, or −1 for a gradient that enters a single step."""
    weight: np.ndarray
    """float64: the gradient's weight in the direction."""
    computes: np.ndarray
    """int64: 0 if the entry already contains the gradient; USED if it is computed here; SEEN if no
    step uses it and it is computed only to update the state of its worker's encoder.
    """
    keeps: np.ndarray
    """int64: 1 if the entry keeps its earlier gradients when this row is added, 0 if not."""
    worker: np.ndarray
    """int64: the job's worker."""
    read_step: np.ndarray
    """int64: the model version that the job read."""
    draw: np.ndarray
    """int64: index of the job's first gradient among those of its worker."""
    work: np.ndarray
    """int64: number of gradients in the job."""
    fresh: np.ndarray
    """int64: 1 if the worker's encoder state was reset before the job."""
    slot: np.ndarray
    """int64 of shape (n_steps + 1,): the slot that holds x_s while a job may still read it."""
    evaluated: np.ndarray
    """int64: the steps whose models are evaluated, ascending."""
    moment: np.ndarray
    """float64 of shape (n_steps,): the time of each step."""
    n_used: np.ndarray
    """int64 of shape (n_steps,): number of gradients used before each step."""
    first_view: np.ndarray = _EMPTY
    """int64 of shape (n_steps + 1,), if views are measured: offsets into `viewed` of the distinct
    model versions that each step's gradients read.
    """
    viewed: np.ndarray = _EMPTY
    """int64: the step index of each of these model versions."""
    n_viewed: np.ndarray = _EMPTY
    """int64, one longer than `viewed`: cumulative count of the gradients computed at them."""


@compiled(types.int64(types.int64[::1], types.int64[::1], types.int64[::1]))
def _assign_slots(last_use, slot, chain):
    """Assign each x_s a slot, reusing those of expired versions; return the number of slots.

    `chain` is a scratch buffer three times as long as `last_use` and filled with −1. It holds
    linked lists of the versions by last use, and the free slots.
    """
    n = last_use.size
    heads, following = chain[:n], chain[n : 2 * n]
    free = chain[2 * n :]
    n_free, n_slots = 0, 0
    for s in range(n):
        if s > 0:  # free the versions last used by step s − 1 before storing x_s
            version = heads[s - 1]
            while version >= 0:
                free[n_free] = slot[version]
                n_free += 1
                version = following[version]
        if n_free > 0:
            n_free -= 1
            slot[s] = free[n_free]
        else:
            slot[s] = n_slots
            n_slots += 1
        following[s] = heads[last_use[s]]
        heads[last_use[s]] = s
    return n_slots


def empty_plan(evaluated: np.ndarray) -> Plan:
    """Return a plan that contains only the steps to evaluate."""
    columns = dict.fromkeys(Plan._fields, _EMPTY)
    return Plan(**columns)._replace(weight=np.zeros(0), moment=np.zeros(0), evaluated=evaluated)


def plan_replay(
    trace: Trace, evaluated: np.ndarray, *, remembers: bool = False
) -> tuple[Plan, int, int]:
    """Return the plan of a replay, its number of model slots and its number of table entries.

    If `remembers` is True (the encoder has state), the plan also has rows for gradients that were
    delivered but never used.
    """
    rows, jobs, n_steps = trace.contributions, trace.jobs, trace.n_steps
    computes = rows.first_step == trace.first_steps[rows.job]
    entries = np.unique(rows.entry[rows.entry >= 0])
    n_entries = entries.size
    entry = np.where(rows.entry >= 0, np.searchsorted(entries, rows.entry), -1)
    columns = {
        "first": rows.first_step,
        "entry": entry.astype(np.int64),
        "weight": rows.weight,
        "computes": computes.astype(np.int64),
        "keeps": np.zeros(computes.size, np.int64),
        "worker": jobs.worker[rows.job].astype(np.int64),
        "read_step": jobs.read_step[rows.job],
        "draw": jobs.draw[rows.job],
        "work": jobs.work[rows.job].astype(np.int64),
        "fresh": jobs.fresh[rows.job].astype(np.int64),
    }
    if n_entries:
        columns = _with_table(columns, rows.end_step, n_steps)
    if remembers:
        columns = _with_unused(columns, trace)
    first = columns.pop("first")

    used = columns["computes"] != 0
    slot, n_slots = _allocate_slots(n_steps, first[used], columns["read_step"][used])
    first_row = np.searchsorted(first, np.arange(n_steps + 1))
    gradients = np.append(0, np.cumsum(np.where(columns["computes"] == USED, columns["work"], 0)))
    plan = Plan(
        first_row=first_row,
        slot=slot,
        evaluated=evaluated,
        moment=trace.step_times,
        n_used=gradients[first_row[:-1]],
        **columns,
    )
    return plan, n_slots, n_entries


def _allocate_slots(n_steps: int, step: np.ndarray, read: np.ndarray) -> tuple[np.ndarray, int]:
    """Return each version's slot and the number of slots, if step[i] needs version read[i]."""
    last_use, slot = np.arange(n_steps + 1), np.empty(n_steps + 1, np.int64)
    np.maximum.at(last_use, read, step)
    return slot, int(_assign_slots(last_use, slot, np.full(3 * (n_steps + 1), -1)))


def with_views(plan: Plan, n_slots: int, trace: Trace, last_use: bool) -> tuple[Plan, int]:
    """Return the plan extended with the views that each step measures, and its number of slots.

    A step measures the gradients that it uses for the first time. With `last_use`, it also measures
    the held gradients that it uses for the last time, when the model has moved further.
    """
    n_steps, used = trace.n_steps, plan.computes == USED
    first = np.repeat(np.arange(n_steps), np.diff(plan.first_row))
    step, read = first[used], plan.read_step[used]
    if last_use:
        old, seen = trace.last_steps > trace.first_steps, plan.computes == SEEN
        step = np.append(step, trace.last_steps[old])
        read = np.append(read, trace.jobs.read_step[old])
        slot, n_slots = _allocate_slots(
            n_steps, np.append(step, first[seen]), np.append(read, plan.read_step[seen])
        )
        plan = plan._replace(slot=slot)
    pairs = np.sort(step << _STEP_BITS | read, kind="stable")  # fast on nearly sorted input
    begins = np.flatnonzero(np.diff(pairs, prepend=-1, append=-1))
    pairs = pairs[begins[:-1]]
    first_view = np.append(0, np.cumsum(np.bincount(pairs >> _STEP_BITS, minlength=n_steps)))
    viewed = pairs & ((1 << _STEP_BITS) - 1)
    return plan._replace(first_view=first_view, viewed=viewed, n_viewed=begins), n_slots


def _with_table(
    columns: dict[str, np.ndarray], end: np.ndarray, n_steps: int
) -> dict[str, np.ndarray]:
    """Sort rows by step and entry, mark where an entry restarts, and add rows where one expires."""
    order = np.lexsort((columns["first"], columns["entry"]))
    columns = {name: column[order] for name, column in columns.items()}
    entry, first = columns["entry"], columns["first"]
    # Running maximum of the end step within each entry; the offset separates the entries.
    offset = (entry + 1) * (n_steps + 1)
    until = np.maximum.accumulate(end[order] + offset) - offset
    same_entry = np.append(entry[1:] == entry[:-1], False)
    following = np.append(first[1:], 0)

    expires = (entry >= 0) & (until < n_steps) & ~(same_entry & (following <= until))
    starts = np.append(True, (entry[1:] != entry[:-1]) | (first[1:] != first[:-1]))
    group = np.cumsum(starts) - 1
    before = np.append(-1, np.where(same_entry[:-1], until[:-1], -1))
    carried = np.bincount(group, weights=columns["computes"] == 0) > 0
    columns["keeps"] = ((before > first)[starts] | carried)[group].astype(np.int64)

    removals = {
        name: np.zeros(int(expires.sum()), column.dtype) for name, column in columns.items()
    }
    removals["first"], removals["entry"] = until[expires], entry[expires]
    removals["keeps"][:] = 1  # a zero weight may change again; only a restart empties the entry
    columns = {name: np.append(column, removals[name]) for name, column in columns.items()}
    order = np.lexsort((columns["entry"], columns["first"]))
    return {name: column[order] for name, column in columns.items()}


def _with_unused(columns: dict[str, np.ndarray], trace: Trace) -> dict[str, np.ndarray]:
    """Insert rows for delivered but unused gradients, in each worker's order of delivery.

    A worker delivers its jobs in the order of their draws. An inserted row belongs to the first
    step after its arrival, or to a later step if an earlier draw does. Within the step, it precedes
    the worker's next single-step row; if there is none, it follows all single-step rows and
    precedes the table rows. A gradient that a shared-memory thread dropped after failed retries
    never affected the encoder state and gets no row.
    """
    jobs, n_steps, n_rows = trace.jobs, trace.n_steps, columns["first"].size
    arrived = np.isin(jobs.fate, (JobStatus.DROPPED, JobStatus.IN_FLIGHT)) & ~np.isnan(
        jobs.arrival_time
    )
    arrived &= ~((jobs.fate == JobStatus.DROPPED) & (jobs.retries > 0))
    unused = np.flatnonzero(arrived)
    next_step = np.searchsorted(trace.step_times, jobs.arrival_time[unused], side="left")
    extra = {name: np.zeros(unused.size, column.dtype) for name, column in columns.items()}
    extra["first"][:] = np.maximum(next_step, jobs.read_step[unused])
    extra["entry"][:] = -1
    extra["computes"][:] = SEEN
    for name in ("worker", "read_step", "draw", "work", "fresh"):
        extra[name][:] = getattr(jobs, name)[unused]
    columns = {name: np.append(column, extra[name]) for name, column in columns.items()}

    seen = np.flatnonzero(columns["computes"] != 0)
    seen = seen[np.lexsort((columns["draw"][seen], columns["worker"][seen]))]
    worker, step = columns["worker"][seen], columns["first"][seen]
    added, held = seen >= n_rows, columns["entry"][seen] >= 0
    # Table rows come last in a step, so a row that follows one moves to the next step.
    offset = worker * (n_steps + 2)
    step[added] = (np.maximum.accumulate(step + held + offset) - offset)[added]
    columns["first"][seen[added]] = step[added]

    # Going backward, find the row that each inserted row precedes: its worker's next in the step.
    before = np.append(np.arange(n_rows), np.full(unused.size, n_rows))
    position = n_rows
    for i in np.flatnonzero(added)[::-1].tolist():
        follows = i + 1 < seen.size and worker[i + 1] == worker[i] and step[i + 1] == step[i]
        position = int(before[seen[i + 1]]) if follows and not held[i + 1] else n_rows
        before[seen[i]] = position
    is_original = np.arange(before.size) < n_rows
    keys = (columns["draw"], is_original, before, columns["entry"] >= 0, columns["first"])
    order = np.lexsort(keys)
    order = order[columns["first"][order] < n_steps]
    columns = {name: column[order] for name, column in columns.items()}
    _check_order(columns)
    return columns


def _check_order(columns: dict[str, np.ndarray]) -> None:
    """Raise TraceError unless each worker's gradients are used in their order of delivery."""
    seen = columns["computes"] != 0
    order = np.argsort(columns["worker"][seen], kind="stable")
    worker, draw = columns["worker"][seen][order], columns["draw"][seen][order]
    bad = np.flatnonzero((worker[1:] == worker[:-1]) & (draw[1:] < draw[:-1]))
    if bad.size:
        raise TraceError(
            "replay: an encoder with state requires each worker's gradients to enter steps "
            f"in the order in which they were delivered, but for worker {worker[bad[0]]}, "
            f"draw {draw[bad[0]]} precedes draw {draw[bad[0] + 1]}; use a stateless encoder "
            "(no feedback) or another method."
        )


def count_gradients(trace: Trace, steps: np.ndarray) -> np.ndarray:
    """Return the number of gradients that had arrived when each model x_s in `steps` was created.

    Gradients are counted in order of arrival, so a step excludes simultaneous arrivals that were
    processed after it. A job counts once per gradient.
    """
    jobs, rows = trace.jobs, trace.contributions
    arrived = np.flatnonzero(jobs.delivered)
    # A gradient still in the batch at the end arrived after all steps; a held one may not have.
    last = (jobs.fate[arrived] == JobStatus.IN_FLIGHT) & bool((rows.entry < 0).all())
    order = arrived[np.lexsort((jobs.start_time[arrived], last, jobs.arrival_time[arrived]))]
    rank = np.zeros(trace.n_jobs, np.int64)
    rank[order] = np.arange(1, order.size + 1)
    # Simultaneous jobs may start out of assignment order if some were queued. Applied gradients
    # enter the next step, so their contribution rows give the true order.
    applied = rows.job[rows.entry < 0]
    rank[applied] = np.sort(rank[applied])
    # A step follows all of its own gradients and all arrivals at earlier times.
    counts = np.searchsorted(jobs.arrival_time[order], trace.step_times, side="left")
    np.maximum.at(counts, rows.first_step, rank[rows.job])
    gradients = np.append(0, np.cumsum(jobs.work[order], dtype=np.int64))
    return gradients[np.append(0, np.maximum.accumulate(counts))[steps]]


def model_times(trace: Trace, steps: np.ndarray) -> np.ndarray:
    """Return the creation time of each x_s in `steps`: 0 for x_0, else the time of step s − 1."""
    return np.append(0.0, trace.step_times)[steps]
