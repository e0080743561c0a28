"""Memory layout of the server state: record dtypes, action codes and the tuple of arrays."""

from __future__ import annotations

from enum import IntEnum
from typing import Any, NamedTuple

import numpy as np

from asgrad.kernels.struct_ref import StructRef, struct_ref_type
from asgrad.kernels.vectors import aligned_zeros
from asgrad.times.base import LINK, SERVER_LINK
from asgrad.trace.tables import Contributions, Jobs, empty_table

# One record (slot) per unfinished job.
SLOTS = np.dtype(
    [
        ("worker", np.int32),
        ("work", np.int16),
        ("arrived", np.int8),
        ("applied", np.int8),
        ("row", np.int64),  # row in the trace's jobs table
        ("read_step", np.int64),
        ("draw", np.int64),
        ("start_time", np.float64),
        ("link", np.int64),  # next slot in the job's list; -1 at the end
        ("since", np.int64),  # held job: the step from which it is held
        ("weight", np.float64),  # weight of a job in the batch
    ]
)
WORKERS = np.dtype(
    [
        ("running", np.int64),  # slot of the running job, -1 for none
        ("head", np.int64),  # first and last slot of the queue, -1 for none
        ("tail", np.int64),
        ("draws", np.int64),  # gradients assigned so far
        # Running sums over the worker's jobs, for the summary of a run without a trace.
        ("applied", np.int64),
        ("delay", np.int64),
        ("busy", np.float64),
        ("remainder", np.float64),  # rounding error of its finish time
    ]
)
# Jobs whose assignment is deferred until all pending arrivals are processed.
WAITING = np.dtype([("worker", np.int64), ("work", np.int64)])
# Per worker: whether it is offline, the size of the job that it gets on rejoining (`owed`), the row
# of its absence, and whether its encoder state was reset. `offline` is VACANT for a worker index
# that no worker has taken yet, and RETIRED for a worker that does not return after its outages.
# `delivered_at` is the count `n_decided` at its last delivery.
PRESENCE = np.dtype(
    [(name, np.int64) for name in ("offline", "owed", "row", "encoder_reset", "delivered_at")]
)
VACANT, RETIRED = 2, 3
# Offline intervals of workers; `end` is NaN while the worker is offline.
ABSENCES = np.dtype([("worker", np.int64), ("begin", np.float64), ("end", np.float64)])
# Per job, if messages take time: when the model reaches the worker (`ready`) and the gradient
# reaches the server (`delivered`). A time is NaN before sending and infinity while the message is
# queued for the server's link. `queue` is 1 for a queued model, 2 for a queued gradient and 0
# otherwise; `before` and `after` link the queue. A queued message cannot leave before `created`.
TRANSIT = np.dtype(
    [("ready", np.float64), ("delivered", np.float64), ("created", np.float64)]
    + [(name, np.int64) for name in ("queue", "before", "after", "early")]
)
# With `ServerTime`: the seconds per step, and the time at which all decided steps are done.
BACKLOG = np.dtype([("step", np.float64), ("done", np.float64)])
# Per worker of `early_jobs`: how far its clock is behind, and when its latest model arrived.
PACING = np.dtype([("offset", np.float64), ("received", np.float64)])
# Per worker that cannot be interrupted: the ends of its latest job and of its last canceled one.
JOB_ENDS = np.dtype([("latest", np.float64), ("canceled", np.float64)])
# Arrival times in order of arrival. They are copied to the jobs table at the end, because with a
# million workers its rows are scattered in memory.
LOG = np.dtype([("row", np.int64), ("time", np.float64)])
# The server's gradient table: a list of slots and a weight per entry. Training also tracks whether
# the entry changed since the last step (`touched`), its weight in that step (`last_weight`), and
# whether any step has used its contents (`used`).
ENTRIES = np.dtype(
    [
        ("head", np.int64),
        ("tail", np.int64),
        ("weight", np.float64),
        ("since", np.int64),  # first step with this weight
        ("touched", np.int64),
        ("last_weight", np.float64),
        ("used", np.int64),
        ("padding", np.int64),  # one cache line per entry
    ]
)
COUNTS = np.dtype(
    [
        (name, np.int64)
        for name in (
            *(
                "steps",
                "assigned",
                "arrived",
                "rows",
                "in_flight",
                "started",
                "dropped",
                "cancelled",
            ),
            "lost",
            *("pending", "arriving"),  # remaining work; slot of the arrived job, or -1
            *("free", "n_free"),  # list of free slots
            *("batch_head", "batch_tail"),  # jobs applied to the next step
            "stored",  # jobs in the batch and in entries
            *("max_in_flight", "max_delay"),
            *("worker", "draw"),  # identify a job with an invalid duration
            "events",  # events of all kinds processed so far
            "needed_rows",  # required capacity of the contributions table
            *("n_starting", "n_waiting", "n_actions", "n_absences", "n_alarmed"),  # lengths
            "owed",  # lost jobs that no worker could take over yet
            "any_worker",  # whether any worker may replace an offline worker's job
            "n_offline",
            "next_replacement",  # round-robin position for replacing lost jobs
            "n_orphans",  # unfinished jobs of the worker that is going offline
            "alarm",  # index of the alarm that fired
            "link_pending",  # whether the queues of the server's link need serving
            "trusted",  # whether the rule is built in, so that validation is skipped
            "averages",  # whether each step normalizes the weights of its batch
            "n_first",  # initial jobs
            "samples_idle",  # whether `idle` is the set of `idle_pool` instead of a queue
            "n_decided",  # with `handovers`: the method's own assignments, without replacements
            "may_repeat",  # with `handovers`: the method's `any_worker`; see `allow_repeats`
            "may_owe",  # with `handovers`: 0 if no offline worker has a job to pass on
            "varying",  # `Clock._varying_directions`
            "gradients",  # in the jobs that have arrived
        )
    ]
)


class ActionCode(IntEnum):
    """Actions that the training server performs, in the order in which they are emitted."""

    ASSIGNED = 1
    """Dispatch the job in `slot` to worker `entry`; `flag` is its trace row, `weight` its draw."""
    CANCELLED = 2
    """Cancel the job in `slot`."""
    ROW = 3
    """Add the gradient in `slot` to the next step with `weight`. For a table entry, `flag` is 1 to
    keep the entry's earlier gradients and 0 to clear them first.
    """
    REWEIGHTED = 4
    """Like ROW, for a gradient that its entry already contains (slot −1: the whole entry)."""
    STEP = 5
    """Take the step whose rows were emitted before."""
    FINISHED = 6
    """The job in `slot` has the final status `flag`."""
    APPLIED = 7
    """The arrived gradient in `slot` joins the batch of the next step with `weight`."""
    HELD = 8
    """The arrived gradient in `slot` joins `entry`; `flag` is 1 if a step has used that entry."""
    CLEARED = 9
    """Empty the table entry `entry`."""


ACTIONS = np.dtype(
    [
        ("code", np.int64),
        ("slot", np.int64),
        ("entry", np.int64),
        ("weight", np.float64),
        ("flag", np.int64),
        ("work", np.int64),  # number of gradients in a dispatched job
    ]
)


class ServerState(NamedTuple):
    """All arrays that describe a server during a run: its jobs, workers, gradient table and trace.

    The record dtypes are defined above.
    """

    counts: np.ndarray
    """One record of dtype COUNTS."""
    slots: np.ndarray
    workers: np.ndarray
    entries: np.ndarray
    presence: np.ndarray
    limits: np.ndarray
    """int64, indexed by decision code: exclusive upper bound on the decision's target."""
    out: np.ndarray
    """float64 of shape (n, 3): the method's pending decisions, in rows 1 to out[0, 0]."""
    starting: np.ndarray
    """int64: workers that may have to start a job, in starting order."""
    waiting: np.ndarray
    works: np.ndarray
    """int16: default number of gradients per job for each worker; empty means one."""
    alarms: np.ndarray
    """float64: the time at which each of the method's alarms fires; infinity if it is not set."""
    alarmed: np.ndarray
    """int64: the alarms that the last decisions set or cleared."""
    ages: np.ndarray
    """int64: view of the job ages in the method's state (`methods.ages`); empty if unused."""
    absent: np.ndarray
    """int64: view of the offline flags in the method's state; empty if unused."""
    worker_table: np.ndarray
    """float64: view of the worker table in the method's state; empty if unused."""
    idle: np.ndarray
    """int64: the queue or pool of idle workers; empty if unused."""
    handovers: np.ndarray
    """int64: see `MethodInit.handovers`; empty if unused."""
    links: np.ndarray
    """One LINK record per worker; empty in training and if messages take no time."""
    server: np.ndarray
    """One SERVER_LINK record per direction."""
    transit: np.ndarray
    absences: np.ndarray
    actions: np.ndarray
    jobs: Jobs
    rows: Contributions
    step_times: np.ndarray
    log: np.ndarray
    backlog: np.ndarray = np.zeros(0, BACKLOG)
    """One BACKLOG record; empty in training and if steps take no time."""
    job_ends: np.ndarray = np.zeros(0, JOB_ENDS)
    """One JOB_ENDS record per worker; empty in training and if canceled jobs stop at once."""
    shares: np.ndarray = np.zeros(0)
    """float64: `Overlap.shares`; empty unless the workers keep their own model."""
    pacing: np.ndarray = np.zeros(0, PACING)
    """One PACING record per worker; empty unless they never wait, in timed rounds."""
    downloads: np.ndarray = np.zeros(0)
    """float64: `Clock.downloads`; empty if each download is a whole model."""


def ensure_capacity(array: np.ndarray, size: int) -> np.ndarray:
    """Return `array` if it has `size` elements, or else a copy that is at least twice as large."""
    if array.size >= size:
        return array
    grown = aligned_zeros(max(size, 2 * array.size, 1024), array.dtype)
    grown[: array.size] = array
    return grown


def server_state_type() -> StructRef:
    """Return the Numba type with which compiled functions receive a `ServerState`."""
    dtypes: dict[str, Any] = {
        "counts": COUNTS, "slots": SLOTS, "workers": WORKERS, "entries": ENTRIES,
        "presence": PRESENCE, "waiting": WAITING, "works": np.int16, "links": LINK,
        "server": SERVER_LINK, "transit": TRANSIT, "absences": ABSENCES, "actions": ACTIONS,
        "log": LOG, "handovers": np.int64,
    }  # fmt: skip
    dtypes |= dict.fromkeys(("limits", "starting", "alarmed", "ages", "absent", "idle"), np.int64)
    dtypes |= dict.fromkeys(("alarms", "worker_table", "step_times"), np.float64)
    columns: dict[str, Any] = {name: np.zeros(1, dtype) for name, dtype in dtypes.items()}
    columns |= {"jobs": empty_table(Jobs, 1), "rows": empty_table(Contributions, 1)}
    return struct_ref_type(ServerState(out=np.zeros((1, 3)), **columns))
