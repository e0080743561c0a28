"""What a simulation would take, guessed from its beginning."""

from __future__ import annotations

import math
from typing import NamedTuple

from asgrad._utils.system import available_memory, check_memory
from asgrad.errors import AsgradError

BYTES_PER_WORKER = 700  # of a method with a table; of another one 430
_A_JOB, _A_ROW, _A_STEP = 61, 36, 8  # bytes: the job and its arrival, a contribution, a step
_A_SORTED_ROW = 24  # bytes besides, where the contributions are sorted at the end
_NO_LIMIT = 2**61  # a limit on a count that is not there is larger
_LONG = 600.0  # seconds that are asked about first
_REMEDY = (
    "lower steps, jobs or until_time, keep the summary alone (record=False), or insist: "
    "force=True, on the command line --insist"
)


class RunLimits(NamedTuple):
    """Where a run ends: at the first that is reached."""

    steps: int
    jobs: int
    time: float

    def share(self, steps: float, arrived: int, now: float) -> float:
        """Return how much is done of a run that has come so far."""
        shares = (
            steps / self.steps if self.steps else 1.0,
            arrived / self.jobs if self.jobs else 1.0,
            now / self.time if self.time else 1.0,
        )
        return min(max(shares), 1.0)


class ProgressPoint(NamedTuple):
    """How far a run has come."""

    arrived: int
    ended: int
    """Jobs that arrived, were called off or lost."""
    steps: int
    now: float
    rows: int
    """Of the contributions, and of gradients that are held: theirs are written later."""
    seconds: float
    """Of a processor, since some moment: while others have it nothing goes on, however long."""


class Cost(NamedTuple):
    """What a simulation would take: an estimate."""

    jobs: float
    """Those that end, by an arrival or without; infinity where the beginning comes no nearer to a
    limit."""
    n_bytes: float
    """Of memory."""
    seconds: float


def extrapolate_cost(
    first: ProgressPoint, last: ProgressPoint, limits: RunLimits, n_workers: int, record: bool, table: bool
) -> Cost:
    """Return what the run takes if it goes on as from `first` to `last`.

    `table` says whether the server keeps a table of gradients. It may take long to fill, and then
    there is at least a row for most jobs.
    """
    arrived, ended = last.arrived - first.arrived, last.ended - first.ended
    longer = [math.inf]  # how many times as long as between the points it goes on
    if limits.jobs < _NO_LIMIT and arrived > 0:
        longer.append((limits.jobs - last.arrived) / arrived)
    if limits.steps < _NO_LIMIT and last.steps > first.steps:
        longer.append((limits.steps - last.steps) / (last.steps - first.steps))
    if math.isfinite(limits.time) and last.now > first.now:
        longer.append(min((limits.time - last.now) / (last.now - first.now), 1e200))
    left = max(min(longer), 0.0)
    jobs = last.ended + left * ended if ended else float(last.ended)
    n_bytes = float(BYTES_PER_WORKER * n_workers)
    if record:
        kept = _A_ROW * last.rows + _A_STEP * last.steps
        if table:
            kept = (_A_ROW + _A_SORTED_ROW) * max(last.rows, last.arrived) + _A_STEP * last.steps
        n_bytes += jobs * (_A_JOB + kept / max(last.ended, 1))
    return Cost(jobs, n_bytes, jobs * (last.seconds - first.seconds) / max(ended, 1))


def check_cost(cost: Cost, last: ProgressPoint) -> None:
    """Refuse a run that memory cannot hold, or that takes long."""
    if math.isinf(cost.jobs):  # nothing is known
        return
    took = cost.seconds
    time = f"{took:.0f} seconds" if took < 60 else f"{took / 60:.3g} minutes"
    if took > 7200:
        time = f"{took / 3600:.3g} hours"
    run = f"about {cost.jobs:.2g} jobs in about {time} (guessed from the first {last.ended})"
    check_memory("simulate", run, cost.n_bytes, _REMEDY)
    if not took <= _LONG:
        raise AsgradError(
            f"simulate: the run would take {run} and {cost.n_bytes / 1e9:.2g} GB of the "
            f"{available_memory() / 1e9:.2g} GB of memory that are available; {_REMEDY}."
        )
