"""The condition that gives server steps and canceled jobs the cost that they have in real runs."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from asgrad.errors import AsgradError, check_flag, check_positive
from asgrad.times.base import AnyTimes, Clock
from asgrad.times.conditions import Condition
from asgrad.times.links import Links


@dataclass(frozen=True)
class ServerTime(Condition):
    """The server takes one step at a time, and workers finish canceled jobs, as in real runs.

    `asgrad profile --check` measures the duration of a step. Tables of times and runs on real
    workers imply this condition, and `advise` adds it to any times, unless it has a graph.

    Examples
    --------
    Four gradients arrive after 1 s, and the server needs 0.5 s for each.

    >>> import asgrad as ag
    >>> ag.simulate("pure", "fixed+server:step=0.5", n_workers=4, steps=4).step_times.tolist()
    [1.5, 2.0, 2.5, 3.0]

    Parameters
    ----------
    step : float >= 0
        Seconds per step, for every method and optimizer. Adding up gradients takes no time.
    interrupts : bool
        Whether a canceled job stops at once, as it does without this condition. Otherwise only an
        outage ends it early, even if it hangs. The rest of a canceled job counts as idle time.

    Notes
    -----
    The method decides on a gradient when it arrives. The step begins when all earlier steps are
    done, and the trace has the time at which it is done itself. Only then is the new model sent.

    The condition adds links that take no time. Simultaneous arrivals are then processed in the
    order in which they were sent, and not in which their jobs started. Under fixed job times, this
    changes the trace of a method that queues jobs, such as `random` or `shuffled`, even if
    `step` is 0.

    A run with a time limit records no events from the moment at which a further step could not be
    done in time. Only a method that takes several steps per arrival can exceed the limit.

    Decentralized methods and shared-memory schemes have no server, and reject this condition.
    """

    step: float = 0.0
    interrupts: bool = False

    name: ClassVar[str] = "server"
    about: ClassVar[str] = "the server's steps"

    def __post_init__(self) -> None:
        check_positive("ServerTime", "step", self.step, zero=True)
        check_flag("ServerTime", "interrupts", self.interrupts)

    def add_to(self, clock: Clock, n_workers: int) -> Clock:
        """Return `clock` with these costs, and with links that take no time if it has none."""
        clock = clock if clock.links.size else Links().add_to(clock, n_workers)
        return clock._replace(step_seconds=float(self.step), interrupts=self.interrupts)


def reject_server_time(method: str, times: AnyTimes) -> None:
    """Raise if `times` model a server, given the label of a `method` that has none."""
    for part in times.components:
        if isinstance(part, ServerTime):
            raise AsgradError(
                f"{method}: +{part.label} needs a method with a server. Remove it from the worker "
                "times, or choose another method."
            )
