# mypy: allow-untyped-defs
"""Random slowdowns of single jobs (`Mixture`) and of periods of time (`Phases`)."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from asgrad.errors import check_fraction, check_positive
from asgrad.kernels import inlined
from asgrad.kernels.random import mix, uniform
from asgrad.times.base import Clock, Slowing
from asgrad.times.conditions import Condition

# These select random streams separate from that of the durations.
_MIXTURE_STREAM, _PHASE_STREAM = 1 << 50, 1 << 51
_RESTART_CYCLES = 4096.0  # the phase process restarts after this many mean cycles


@inlined
def _is_slow(phase, parameters, stream, start):
    """Return True if a worker is in a slow phase at time `start`. `phase` caches the last query.

    Stepping through every phase within a very long job could take arbitrarily long. The process
    therefore restarts periodically from its stationary distribution, and the result still depends
    only on the time.
    """
    cycle = parameters[3] + parameters[4]
    within = start % (_RESTART_CYCLES * cycle)
    began = np.float64(start - within)
    if began > 0:
        stream = np.int64(mix(stream, began.view(np.int64)))
    if began != phase["began"]:
        phase["began"], phase["until"] = began, 0.0
        phase["index"] = 2 if uniform(stream, 0) * cycle < parameters[4] else 1
    while phase["until"] <= within:  # even phases are fast
        phase["index"] += 1
        mean = parameters[3] if phase["index"] % 2 == 0 else parameters[4]
        phase["until"] -= mean * math.log(uniform(stream, phase["index"]))
    return phase["index"] % 2 == 1


@inlined
def slowness(slowing, key, worker, draw, start):
    """Return the slowdown factor of a job. A worker's start times must be nondecreasing."""
    factor = 1.0
    parameters, phases = slowing.numbers, slowing.phases
    if parameters[0] > 0.0:
        stream = np.int64(mix(mix(key, _MIXTURE_STREAM), worker))
        if uniform(stream, draw) < parameters[0]:
            factor = parameters[1]
    if phases.size > 0:
        stream = np.int64(mix(mix(key, _PHASE_STREAM), worker))
        if _is_slow(phases[worker], parameters, stream, start):
            factor *= parameters[2]
    return factor


@dataclass(frozen=True)
class Mixture(Condition):
    """Each job independently takes k times as long with probability q.

    Parameters
    ----------
    share : float in [0, 1]
        The probability q.
    factor : float > 0
        The slowdown factor k.
    """

    share: float = 0.1
    factor: float = 10.0

    name: ClassVar[str] = "mixture"
    about: ClassVar[str] = "single jobs"

    def __post_init__(self) -> None:
        check_fraction("Mixture", "share", self.share)
        check_positive("Mixture", "factor", self.factor)

    def add_to(self, clock: Clock, n_workers: int) -> Clock:
        """Return `clock` with randomly slowed jobs."""
        parameters = clock.slowing.numbers.copy()
        parameters[:2] = self.share, self.factor
        return clock._replace(slowing=clock.slowing._replace(numbers=parameters))


@dataclass(frozen=True)
class Phases(Condition):
    """Each worker alternates between fast and slow phases of exponentially distributed length.

    Workers are independent and start in a fast phase. A job that starts in a slow phase takes k
    times as long, even if the phase ends earlier. Every 4096 mean cycles, a worker's phase is
    redrawn from the stationary distribution.

    Parameters
    ----------
    factor : float > 0
        The slowdown factor k.
    fast_time, slow_time : float > 0
        Mean lengths of the fast and slow phases, in seconds.
    """

    factor: float = 5.0
    fast_time: float = 100.0
    slow_time: float = 20.0

    name: ClassVar[str] = "phases"
    about: ClassVar[str] = "phases"

    def __post_init__(self) -> None:
        for name in ("factor", "fast_time", "slow_time"):
            check_positive("Phases", name, getattr(self, name))

    def add_to(self, clock: Clock, n_workers: int) -> Clock:
        """Return `clock` with fast and slow phases."""
        parameters = clock.slowing.numbers.copy()
        parameters[2:5] = self.factor, self.fast_time, self.slow_time
        phases = np.zeros(n_workers, clock.slowing.phases.dtype)
        phases["index"] = -1
        return clock._replace(slowing=Slowing(parameters, phases))
