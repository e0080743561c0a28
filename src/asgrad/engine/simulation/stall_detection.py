"""Detection of runs that make no progress toward any of their limits."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from asgrad.errors import AsgradError, warn
from asgrad.kernels import is_compiled

if TYPE_CHECKING:
    from asgrad.methods.base import AnyMethod

# A method may be waiting for a rare event, so a run gets a generous budget of events without
# progress. The budget allows for one arrival among 100,000 jobs that alarms or outages interrupt,
# and for a step that waits for a worker 1,000 times slower than the others. A compiled method may
# collect a million gradients per step, which takes about a second; a Python method that takes no
# step for so long more likely has a bug. Runs that need more can set a time limit, which is always
# reached as long as time advances.
_MAX_EVENTS, _EVENTS_PER_WORKER = 100_000, 1_000
_MAX_EVENTS_COMPILED = 1_000_000


class StallDetector:
    """Raises an error when a run stops making progress toward all of its limits.

    Progress is a step for a limit on steps, an arrival for a limit on jobs, and advancing time for
    a time limit. Events are arrivals, alarms, and workers going offline or rejoining.

    Parameters
    ----------
    caller : str
        Name of the calling function, for error messages.
    n_workers : int
        Number of workers; the budget of events grows with it.
    rule : callable
        The method's decision rule; a compiled rule gets a larger budget.
    steps, jobs, time : bool
        Whether the run has each of these limits.
    """

    def __init__(
        self, caller: str, n_workers: int, rule: Callable, *, steps: bool, jobs: bool, time: bool
    ):
        self._caller, self._limited = caller, (steps, jobs, time)
        may_wait_long = is_compiled(rule) and not (jobs or time)
        base_budget = _MAX_EVENTS_COMPILED if may_wait_long else _MAX_EVENTS
        self._budget = base_budget + _EVENTS_PER_WORKER * n_workers
        self._reached = 0, 0, 0.0
        self._since = 0
        self.due = 0
        """Event count at which to call `check` next; checking every event would be slow."""

    def check(self, n_events: int, steps: int, arrived: int, now: float) -> None:
        """Record the steps, arrivals and time reached after `n_events` events.

        Raises
        ------
        AsgradError
            If the run has used up its budget of events without progress.
        """
        self.due = n_events + self._budget // 64
        reached = steps, arrived, now
        pairs = zip(self._limited, reached, self._reached, strict=True)
        if any(limited and new != old for limited, new, old in pairs):
            self._reached, self._since = reached, n_events
        elif n_events - self._since > self._budget:
            self._raise_stalled(n_events - self._since, arrived, now)

    def _raise_stalled(self, n_events: int, arrived: int, now: float) -> None:
        """Raise the error that explains the stall and its fix."""
        if now == self._reached[2]:
            hint = "use worker times > 0, or set a limit on jobs"
            if arrived == self._reached[1]:
                hint = "use alarm delays > 0"
            raise AsgradError(
                f"{self._caller}: time does not advance at {now:g} s: the last {n_events} "
                f"events took 0 seconds; {hint}."
            )
        steps, jobs, _ = self._limited
        symptoms = ["no step was taken"] * steps + ["no gradient arrived"] * jobs
        raise AsgradError(
            f"{self._caller}: the run makes no progress: {' and '.join(symptoms)} from "
            f"{self._reached[2]:g} to {now:g} s, in {n_events} events (arrivals, alarms and "
            "outages); check what the method is waiting for, or also set until_time."
        )


def warn_of_empty_steps(method: AnyMethod, n_steps: int, n_arrived: int) -> None:
    """Warn if a run took several steps but no gradient arrived; one empty step is tolerated."""
    if n_steps > 1 and n_arrived == 0:
        warn(
            f"{method.label}: no gradient arrived in {n_steps} steps, so the model was not "
            "trained; allow each job more time than the fastest worker needs.",
            stacklevel=3,
        )
