"""The peak and the current learning rate of a loop, for the decay of updates."""

from __future__ import annotations

from collections.abc import Sequence

from torch.optim import Optimizer


class RateTracker:
    """Follows a loop's learning rate, so that the decay of updates does not add to its own."""

    def __init__(self) -> None:
        self._peak = 0.0
        self.latest = 0.0
        """The rate that was last observed. Reading one that is a tensor waits for the device."""

    def observe(self, optimizers: Sequence[Optimizer]) -> float:
        """Return the current rate. A late worker finds the peak while its schedule catches up."""
        rate = sum(float(group.get("lr") or 0) for o in optimizers for group in o.param_groups)
        self._peak = max(self._peak, rate)
        self.latest = rate
        return rate

    def top_up(self, decay: float, optimizers: Sequence[Optimizer]) -> float:
        """Return the factor that brings the current rate down to `decay` times its peak, or 1."""
        rate = self.observe(optimizers)
        return min(1.0, decay * self._peak / rate) if rate > 0 else decay
