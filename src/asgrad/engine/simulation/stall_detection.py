"""When a run is given up that comes no nearer to its end."""

from __future__ import annotations

from typing import Any

from asgrad.errors import AsgradError, mention
from asgrad.kernels import is_compiled

# Whether a run will ever get there cannot be told: a method may be waiting for something rare. So
# it is given a while. Of a hundred thousand jobs that alarms or outages cut off, one may arrive,
# and one worker may be a thousand times slower than all the others, for whom a step waits. Compiled
# methods may gather a million gradients for a step, which takes them a second; plain Python that
# takes none has more likely forgotten to. Who has to wait for more gives a limit in time: where
# time passes, that is always reached.
_EVENTS, _EVENTS_A_WORKER = 100_000, 1_000
_GATHERED = 1_000_000


class StallDetector:
    """Refuses to go on with a run that does not come nearer to any of its limits.

    A run comes nearer to a limit on steps by a step, to one on jobs by an arrival, and to one in
    time when time passes. All that happens is an event: an arrival, an alarm, a worker that goes
    or comes back.

    Parameters
    ----------
    owner : str
        Who speaks in the error.
    n_workers : int
    rule : callable
        The method's.
    steps, jobs, time : bool
        Which limits the run has.
    """

    def __init__(
        self, owner: str, n_workers: int, rule: Any, *, steps: bool, jobs: bool, time: bool
    ):
        self._owner, self._limited = owner, (steps, jobs, time)
        gathers = is_compiled(rule) and not (jobs or time)
        self._most = (_GATHERED if gathers else _EVENTS) + _EVENTS_A_WORKER * n_workers
        self._reached = 0, 0, 0.0
        self._since = 0
        self.due = 0
        """After how many events one should look again; to look at each would take time."""

    def check(self, n_events: int, steps: int, arrived: int, now: float) -> None:
        """Note how far the run has come after so many events.

        Raises
        ------
        AsgradError
            If that is no nearer to a limit than it was very many events ago.
        """
        self.due = n_events + self._most // 64
        reached = steps, arrived, now
        pairs = zip(self._limited, reached, self._reached, strict=True)
        if any(limited and new != old for limited, new, old in pairs):
            self._reached, self._since = reached, n_events
        elif n_events - self._since > self._most:
            self._refuse(n_events - self._since, arrived, now)

    def _refuse(self, n_events: int, arrived: int, now: float) -> None:
        """Say that the run would never end, and what would end it."""
        if now == self._reached[2]:
            remedy = "worker times above 0, or a limit on jobs"
            if arrived == self._reached[1]:
                remedy = "alarms times above 0"
            raise AsgradError(
                f"{self._owner}: time stands still at {now:g} s: the last {n_events} events took 0 "
                f"seconds; give {remedy}."
            )
        steps, jobs, _ = self._limited
        lacking = ["no step was taken"] * steps + ["no gradient arrived"] * jobs
        raise AsgradError(
            f"{self._owner}: the run does not come nearer to its end: {' and '.join(lacking)} from "
            f"{self._reached[2]:g} to {now:g} s, in {n_events} events (arrivals, alarms, workers "
            "that go or come back); see what the method waits for, or give until_time as well."
        )


def warn_of_empty_steps(method: Any, n_steps: int, n_arrived: int) -> None:
    """Warn of a run that has come to its end by alarms alone; a single empty step is bad luck."""
    if n_steps > 1 and n_arrived == 0:
        mention(
            f"{method.label}: no gradient arrived in {n_steps} steps, so that nothing was "
            "learnt; allow a job more time than the fastest worker takes.",
            stacklevel=3,
        )
