"""A local stepsize that decays with the client trips instead of the steps of the server."""

from __future__ import annotations

from copy import copy
from dataclasses import replace

import numpy as np

from asgrad.errors import AsgradError
from asgrad.methods.parts.work.local_options import LocalOptions
from asgrad.methods.recipes.base import Parts
from asgrad.trace import Trace


def decays_by_trips(work: object) -> bool:
    """Return True if the local stepsize of `work` decays with the client trips."""
    if not isinstance(work, LocalOptions) or work.stepsize_decay == 1:
        return False
    return work.decay_trips is not None


def bind_trips[P: Parts](parts: P, trace: Trace) -> P:
    """Return `parts` with the trips per step of `trace`, if its decay needs them."""
    if not decays_by_trips(parts.work) or trace.n_steps == 0:
        return parts
    trips = np.bincount(trace.first_steps[trace.first_steps >= 0], minlength=trace.n_steps)
    if trips.min() != trips.max():
        raise AsgradError(
            f"{trace.header.method}: a decay per client trips requires equally many new jobs in "
            f"every step, got {trips.min()} to {trips.max()}; give the clients decay_per=step, "
            "or omit decay_trips."
        )
    work = copy(parts.work)
    object.__setattr__(work, "_trips_per_step", int(trips[0]))
    return replace(parts, work=work)
