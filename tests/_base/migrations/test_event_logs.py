"""The event log of a checkpoint that was written at the start of a simulated outage."""

from __future__ import annotations

import math

import numpy as np

from asgrad._base.migrations.event_logs import complete_outage
from asgrad.training.event_log import EVENT_DTYPE, EventKind


def test_unreported_jobs_are_lost_when_their_worker_leaves():
    departures = [(EventKind.LEFT, i, -1, time, 1.0, 0) for i, time in [(0, 1.0), (2, 5.5)]]
    state = {"lost": [[4, 2.0, 3.0], [8, 3.0, math.nan]], "away": [True, False, True]}
    facts = {"workers": state, "failures": []}
    assert complete_outage(facts, [np.array([event], EVENT_DTYPE) for event in departures]) == [
        (EventKind.SENT, 2, 4, 5.5, 3.0, 0),
        (EventKind.LOST, 2, 4, 5.5, 2.0, 0),
        (EventKind.LOST, 2, 8, 5.5, 3.0, 0),
    ]
    assert facts["failures"] == [f"worker 2, job {row}: its worker is offline" for row in (4, 8)]
    assert complete_outage(facts, []) == []
