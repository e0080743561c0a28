"""When a worker that never waits sends its update."""

from __future__ import annotations

import math
from collections import deque
from statistics import median

_MAX_COST = 0.1  # fraction of a worker's time for encoding updates and loading models
_MAX_DRIFT = 1e-3  # between the rates of two machines' clocks


class Pacer:
    """Translates the server's times to this worker's clock, and limits the cost of exchanges.

    Attributes
    ----------
    offset : float
        `time.monotonic` minus the server's clock, plus the shortest transfer time.
    cost : float
        Seconds that the current exchange has kept the loop from training.
    """

    def __init__(self) -> None:
        self.offset = math.inf
        self._last_receipt = 0.0
        self.cost = 0.0
        self._costs = deque([0.0] * 3, maxlen=3)  # their median ignores a single hiccup

    @property
    def shortest_job(self) -> float:
        """The seconds to train between two updates, so that exchanges take little of the time."""
        return (1 / _MAX_COST - 1) * median(self._costs)

    def observe(self, sent: float, received: float) -> None:
        """Learn from a message that was `sent` on the server's clock and `received` on this one."""
        drift = _MAX_DRIFT * abs(received - self._last_receipt)
        self.offset = min(self.offset + drift, received - sent)
        self._last_receipt = received

    def end_exchange(self) -> None:
        """Record the cost of the exchange that has ended with an update."""
        self._costs.append(self.cost)
        self.cost = 0.0
