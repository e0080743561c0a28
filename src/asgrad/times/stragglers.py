"""A time model in which a fraction of the workers is persistently slow."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import ClassVar

import numpy as np

from asgrad.errors import ArgumentTypeError, check_fraction, check_positive, short_repr
from asgrad.times.base import AnyTimes, Clock, ScaledTimes
from asgrad.times.fixed import Fixed


@dataclass(frozen=True)
class Stragglers(AnyTimes):
    """A fraction q of the workers are stragglers whose time scale is k times larger.

    The stragglers are the last ⌈q n⌉ workers. They are k times slower if the duration is
    proportional to the scale s_i: for fixed, uniform, exponential and log-normal times, and on
    average for Poisson times.

    Parameters
    ----------
    share : float in [0, 1]
        The fraction q of stragglers.
    slowdown : float > 0
        The factor k by which a straggler's s_i is multiplied.
    times : ScaledTimes
        The times of all workers before the slowdown. Default: 1 second per job.
    """

    share: float = 0.1
    slowdown: float = 5.0
    times: ScaledTimes = field(default_factory=Fixed)

    name: ClassVar[str] = "stragglers"

    def __post_init__(self) -> None:
        check_fraction("Stragglers", "share", self.share)
        check_positive("Stragglers", "slowdown", self.slowdown)
        if not isinstance(self.times, ScaledTimes):
            raise ArgumentTypeError(
                f"Stragglers: times must be worker times with a scale, got "
                f"{short_repr(self.times)}."
            )

    def begin(self, n_workers: int, seed: int) -> Clock:
        """Return the clock for a run with `n_workers` workers and the given random `seed`."""
        clock = self.times.begin(n_workers, seed)
        n_slow = math.ceil(self.share * n_workers - 1e-9)
        slow = np.arange(n_workers) >= n_workers - n_slow
        return clock._replace(scales=np.where(slow, self.slowdown, 1.0) * clock.scales)
