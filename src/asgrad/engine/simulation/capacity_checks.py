# mypy: allow-untyped-defs
"""Compiled checks that the arrays of the server state can hold the pending decisions."""

from __future__ import annotations

from asgrad.kernels import inlined
from asgrad.methods.decisions import STEP


@inlined
def lacks_capacity(state, record, training):
    """Return True if the server state is too small to apply the method's pending decisions."""
    counts, out = state.counts, state.out
    n_decisions = int(out[0, 0])
    n_coming = n_decisions + counts[0]["n_waiting"] + counts[0]["owed"] + counts[0]["n_orphans"]
    n_coming += 1  # the job owed to a worker that rejoins
    if counts[0]["n_orphans"] + 2 > state.starting.size:
        return True
    if not (record or training):
        return counts[0]["n_free"] < n_coming
    n_steps = 0
    if counts[0]["stored"] > 0 or training:
        for i in range(1, n_decisions + 1):
            n_steps += int(out[i, 0]) == STEP
    # Between two steps, the contribution row of each stored job is closed at most once.
    counts[0]["needed_rows"] = (
        counts[0]["rows"] + (n_steps + 1) * (counts[0]["stored"] + 1) + n_decisions
    )
    if training and max_actions(state, n_steps) > state.actions.size:
        return True
    return counts[0]["n_free"] < n_coming or (
        record
        and (
            # A job assigned to an offline worker is lost and replaced, so it takes two rows.
            counts[0]["assigned"] + 2 * n_coming > state.jobs.worker.size
            or counts[0]["n_absences"] + 1 > state.absences.size
            or counts[0]["steps"] + n_decisions > state.step_times.size
            or counts[0]["arrived"] + 1 > state.log.size  # the next arrival's row
            or counts[0]["needed_rows"] > state.rows.job.size
        )
    )


@inlined
def max_actions(state, n_steps):
    """Return an upper bound on the training server's actions for the method's pending decisions.

    The decisions contain `n_steps` steps. A step emits two actions per stored job, one per table
    entry and one for itself. Every job in flight may be cancelled, which takes two actions. Every
    decision may assign a job that is lost at once and whose replacement is then cancelled, which
    takes five.
    """
    counts = state.counts
    per_step = 2 * (counts[0]["stored"] + 1) + state.entries.size + 1
    n_decisions = int(state.out[0, 0]) + counts[0]["n_waiting"] + counts[0]["owed"] + 1
    return n_steps * per_step + 2 * counts[0]["in_flight"] + 5 * n_decisions + counts[0]["stored"]
