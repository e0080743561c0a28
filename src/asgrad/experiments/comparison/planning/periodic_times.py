"""Detecting worker times so regular that evenly spaced evaluations can keep time with them."""

from __future__ import annotations

from contextlib import suppress

import numpy as np

from asgrad.times import AnyTimes
from asgrad.times.base import Clock
from asgrad.times.links import sample_transfers

_N_WORKERS = 32
_N_JOBS = 64
_TOLERANCE = 0.05  # with more noise, a worker loses its phase within about 25 jobs


def is_periodic(times: AnyTimes, n_workers: int) -> bool:
    """Return True if most jobs of some worker take nearly the same time under two seeds.

    Slowdowns and outages are ignored, because a worker keeps its period between them. A user's
    time model that ignores the seed counts as periodic. All scenarios share the result.
    """
    clocks = [times.begin(n_workers, seed) for seed in (0, 1)]
    for worker in np.unique(np.linspace(0, n_workers - 1, _N_WORKERS).round().astype(int)):
        first, second = (_list_durations(clock, int(worker)) for clock in clocks)
        agrees = [abs(a - b) < _TOLERANCE * min(a, b) for a, b in zip(first, second, strict=False)]
        if 2 * sum(agrees) > len(agrees):
            return True
    return False


def _list_durations(clock: Clock, worker: int) -> list[float]:
    """Return the seconds of a worker's first jobs, including their messages."""
    transfer = 0.0
    if clock.links.size:
        link = clock.links[worker]
        transfer = float(link["download"] + link["upload"] + 2 * link["latency"])
    durations: list[float] = []
    start = 0.0
    with suppress(Exception):  # the run reports the error of a user's model if it reaches this job
        while len(durations) < _N_JOBS and start < np.inf:
            draw = len(durations)
            seconds = clock.seconds(clock.scales, clock.shape, clock.key, worker, draw, start)
            durations.append(seconds + transfer + sample_transfers(clock, worker, draw, start))
            start += durations[-1]
    return durations
