"""Learning rate schedules."""

from asgrad.schedules.base import Schedule
from asgrad.schedules.warm_up_and_decay import Cosine, LinearDecay, StepDecay, WarmUp

__all__ = ["Cosine", "LinearDecay", "Schedule", "StepDecay", "WarmUp"]
