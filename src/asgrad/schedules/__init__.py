"""Learning rate schedules."""

from asgrad.schedules.base import Schedule
from asgrad.schedules.decays import Cosine, LinearDecay, StepDecay, WarmUp

__all__ = [
    "Cosine",
    "LinearDecay",
    "Schedule",
    "StepDecay",
    "WarmUp",
]
