"""Whether the arrays of a ledger are large enough for what was decided. Compiled."""

from __future__ import annotations

from asgrad.kernels import inlined
from asgrad.methods.decisions import STEP


@inlined
def lacks_capacity(ledger, record, live):
    """Say whether the arrays are too small for the decisions in `out`."""
    counts, out = ledger.counts, ledger.out
    n_decisions = int(out[0, 0])
    n_coming = n_decisions + counts[0]["n_waiting"] + counts[0]["owed"] + counts[0]["n_orphans"]
    n_coming += 1  # what is owed to a worker that joins
    if counts[0]["n_orphans"] + 2 > ledger.starting.size:
        return True
    if not (record or live):
        return counts[0]["n_free"] < n_coming
    n_steps = 0
    if counts[0]["kept"] > 0 or live:
        for i in range(1, n_decisions + 1):
            n_steps += int(out[i, 0]) == STEP
    # Between two steps each kept job's row can be closed at most once.
    counts[0]["needed_rows"] = (
        counts[0]["rows"] + (n_steps + 1) * (counts[0]["kept"] + 1) + n_decisions
    )
    if live and max_actions(ledger, n_steps) > ledger.actions.size:
        return True
    return counts[0]["n_free"] < n_coming or (
        record
        and (
            # One that is given to a worker which is away is lost, and another in its place.
            counts[0]["assigned"] + 2 * n_coming > ledger.jobs.worker.size
            or counts[0]["n_absences"] + 1 > ledger.absences.size
            or counts[0]["steps"] + n_decisions > ledger.step_times.size
            or counts[0]["arrived"] + 1 > ledger.log.size  # the next arrival's place
            or counts[0]["needed_rows"] > ledger.rows.job.size
        )
    )


@inlined
def max_actions(ledger, n_steps):
    """Return how many acts the decisions in `out` can lead to, with so many steps among them.

    A step tells of every kept job twice, of every entry once, and of itself. Besides, every job in
    flight may be called off, in two acts, and every decision give one out, which may be lost at
    once and have an heir, which may be called off.
    """
    counts = ledger.counts
    of_a_step = 2 * (counts[0]["kept"] + 1) + ledger.entries.size + 1
    n_decisions = int(ledger.out[0, 0]) + counts[0]["n_waiting"] + counts[0]["owed"] + 1
    return n_steps * of_a_step + 2 * counts[0]["flying"] + 5 * n_decisions + counts[0]["kept"]
