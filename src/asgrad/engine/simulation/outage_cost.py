"""Rejecting a simulation whose random outages are too many to process, or to list in its trace."""

from __future__ import annotations

import math
from contextlib import suppress

import numpy as np

from asgrad._base.system import check_memory
from asgrad.engine.simulation.cost import RunLimits
from asgrad.engine.simulation.event_loop import UNLIMITED
from asgrad.errors import AsgradError
from asgrad.times import Clock

_BYTES_PER_OUTAGE = 72  # three floats, in the list, its selection and its sorted copy
_UNCHECKED_OUTAGES = 1e5  # reading the memory limits takes longer than a small simulation
_HIGH_RATE = 1e4  # outages of one worker per second
_N_DRAWS = 100
_MAX_OUTAGES = 1e10  # over ten minutes of the event loop
_HINT = "use a longer uptime or downtime or a shorter run, or pass force=True (--force)"


def check_outages(clock: Clock, end: float) -> None:
    """Raise AsgradError if the expected outages until the time `end` exceed the memory."""
    n_outages = float(_get_rates(clock).sum()) * end
    if n_outages > _UNCHECKED_OUTAGES:
        check_memory(
            "simulate",
            f"about {n_outages:.2g} outages in the first {end:.3g} s",
            _BYTES_PER_OUTAGE * n_outages,
            _HINT,
        )


def check_first_outages(clock: Clock, limits: RunLimits) -> None:
    """Check the outages that a run cannot avoid, because one call of its loop may pass them all."""
    check_outages(clock, _estimate_earliest_end(clock, limits))


def check_idle_outages(clock: Clock, limits: RunLimits) -> None:
    """Reject a run with a server whose outages end no jobs, from which its cost would follow."""
    n_outages = float(_get_rates(clock).sum()) * _estimate_earliest_end(clock, limits)
    if n_outages > _MAX_OUTAGES:
        raise AsgradError(
            f"simulate: about {n_outages:.2g} outages would take over ten minutes; {_HINT}."
        )


def _estimate_earliest_end(clock: Clock, limits: RunLimits) -> float:
    """Return a time that the run will reach; 0 if outages are too rare to draw job times for it."""
    count = min(limits.steps, limits.jobs)
    if count >= UNLIMITED:
        return limits.time
    if not (_get_rates(clock) > _HIGH_RATE).any():
        return 0.0
    n_draws = min(math.ceil(count / clock.changes.own.size), _N_DRAWS)
    return min(limits.time, _time_fastest_jobs(clock, n_draws))


def _get_rates(clock: Clock) -> np.ndarray:
    """Return each worker's random outages per second; empty if there are none."""
    if clock.changes.moments.size:
        return np.empty(0)
    with np.errstate(over="ignore"):
        rates: np.ndarray = 1 / (clock.changes.own["uptime"] + clock.changes.own["downtime"])
    return rates


def _time_fastest_jobs(clock: Clock, n_draws: int) -> float:
    """Return the seconds of `n_draws` consecutive jobs, each on the worker that is fastest."""
    now = 0.0
    with suppress(Exception):  # the run reports the error of a user's model if it reaches this job
        for draw in range(n_draws):
            now += min(
                clock.seconds(clock.scales, clock.shape, clock.key, worker, draw, now)
                for worker in range(clock.changes.own.size)
            )
    return now
