"""Estimate the time and memory of a simulation from its first jobs.

A recorded job takes 45 bytes, its arrival 16 (freed at the end), a contribution 36 and a step 8.
Methods with a gradient table write contributions out of order, and sorting them takes another 24
bytes each. A table that fills slowly writes its contributions late, so the estimate for such a run
can be a third too low.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import pairwise
from typing import NamedTuple

from asgrad._base.system import available_memory, check_memory
from asgrad.errors import AsgradError

BYTES_PER_WORKER = 700  # for a method with a gradient table; 430 otherwise
_JOB_BYTES, _ROW_BYTES, _STEP_BYTES = 61, 36, 8  # job with arrival, contribution, step
_SORT_BYTES = 24  # extra, if contributions are sorted at the end
_UNCHECKED_BYTES = 2**24  # reading the memory limits takes longer than a small simulation
_NO_LIMIT = 2**61  # counts at or above this value mean no limit
_MAX_SECONDS = 600.0  # longer runs require force=True
_HINT = (
    "reduce steps, jobs or until_time, keep only the summary (record=False), or pass "
    "force=True (--force)"
)


class RunLimits(NamedTuple):
    """Limits on steps, arrivals, simulated seconds and gradients. A run ends at the first one.

    Every job has a gradient, so `jobs` is at most `gradients`.
    """

    steps: int
    jobs: int
    time: float
    gradients: int

    def share(self, steps: float, arrived: int, now: float, gradients: int = 0) -> float:
        """Return the completed fraction of a run, given its counts and its current time."""
        shares = (
            steps / self.steps if self.steps else 1.0,
            arrived / self.jobs if self.jobs else 1.0,
            gradients / self.gradients if self.gradients else 1.0,
            now / self.time if self.time else 1.0,
        )
        return min(max(shares), 1.0)


class ProgressSnapshot(NamedTuple):
    """A snapshot of a simulation's counters, from which its total cost is extrapolated."""

    arrived: int
    ended: int
    """Number of jobs that arrived, were cancelled or were lost."""
    steps: int
    now: float
    rows: int
    """Number of contributions, plus held gradients whose contributions are not written yet."""
    seconds: float
    """CPU time of the simulating thread, which unlike wall-clock time ignores other processes."""
    gradients: int = 0


class Cost(NamedTuple):
    """Estimated cost of a simulation."""

    jobs: float
    """Number of jobs that arrive, are cancelled or are lost; infinity if the first jobs made no
    progress toward a limit.
    """
    n_bytes: float
    """Memory, in bytes."""
    seconds: float
    """CPU time, in seconds."""


def extrapolate_cost(
    first: ProgressSnapshot,
    last: ProgressSnapshot,
    limits: RunLimits,
    n_workers: int,
    record: bool,
    table: bool,
) -> Cost:
    """Return the cost of a run that continues at its rate between `first` and `last`.

    `table` is True if the method has a gradient table. The table may fill slowly, so at least one
    contribution per arrival is assumed.
    """
    arrived, ended = last.arrived - first.arrived, last.ended - first.ended
    multiples = [math.inf]  # remaining length per limit, in multiples of the measured interval
    if limits.jobs < _NO_LIMIT and arrived > 0:
        multiples.append((limits.jobs - last.arrived) / arrived)
    if limits.gradients < _NO_LIMIT and last.gradients > first.gradients:
        multiples.append((limits.gradients - last.gradients) / (last.gradients - first.gradients))
    if limits.steps < _NO_LIMIT and last.steps > first.steps:
        multiples.append((limits.steps - last.steps) / (last.steps - first.steps))
    if math.isfinite(limits.time) and last.now > first.now:
        multiples.append(min((limits.time - last.now) / (last.now - first.now), 1e200))
    remaining = max(min(multiples), 0.0)
    jobs = last.ended + remaining * ended if ended else float(last.ended)
    n_bytes = float(BYTES_PER_WORKER * n_workers)
    if record:
        row_bytes = _ROW_BYTES * last.rows
        if table:
            row_bytes = (_ROW_BYTES + _SORT_BYTES) * max(last.rows, last.arrived)
        table_bytes = row_bytes + _STEP_BYTES * last.steps
        n_bytes += jobs * (_JOB_BYTES + table_bytes / max(last.ended, 1))
    return Cost(jobs, n_bytes, jobs * (last.seconds - first.seconds) / max(ended, 1))


def is_far_too_long(
    snapshots: Sequence[ProgressSnapshot], limits: RunLimits, min_jobs: int
) -> bool:
    """Return True if a few slow jobs show that a run has over `min_jobs` and takes far too long.

    So short a sample may be atypical. The run must therefore approach each of its limits, and
    take twice the allowed time both at its overall rate and at that of each of its last intervals.
    """
    if len(snapshots) < 3:
        return False
    for first, last in [(snapshots[0], snapshots[-1]), *pairwise(snapshots[-3:])]:
        is_waiting = (
            (limits.steps < _NO_LIMIT and last.steps == first.steps)
            or (limits.jobs < _NO_LIMIT and last.arrived == first.arrived)
            or (limits.time < math.inf and last.now == first.now)
        )
        cost = extrapolate_cost(first, last, limits, 0, record=False, table=False)
        if is_waiting or not (min_jobs < cost.jobs < math.inf and cost.seconds > 2 * _MAX_SECONDS):
            return False
    return True


def fits_in_memory(n_jobs: int) -> bool:
    """Return True if the tables for `n_jobs` jobs can be reserved before the cost is checked."""
    n_bytes = n_jobs * (_JOB_BYTES + _ROW_BYTES + _STEP_BYTES)
    return n_bytes < _UNCHECKED_BYTES or n_bytes < available_memory()


def check_cost(cost: Cost, last: ProgressSnapshot) -> None:
    """Raise AsgradError if a run would exceed the available memory or take over ten minutes."""
    if math.isinf(cost.jobs):  # no estimate yet
        return
    seconds = cost.seconds
    time = f"{seconds:.0f} seconds" if seconds < 60 else f"{seconds / 60:.3g} minutes"
    if seconds > 7200:
        time = f"{seconds / 3600:.3g} hours"
    run = f"about {cost.jobs:.2g} jobs in about {time} (estimated from the first {last.ended})"
    check_memory("simulate", run, cost.n_bytes, _HINT)
    if not seconds <= _MAX_SECONDS:
        raise AsgradError(
            f"simulate: the run would take {run} and {cost.n_bytes / 1e9:.2g} GB of the "
            f"{available_memory() / 1e9:.2g} GB of available memory; {_HINT}."
        )
