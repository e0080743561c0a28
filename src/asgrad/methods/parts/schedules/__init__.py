"""Learning rate schedules."""

from asgrad.methods.parts.schedules.base import Schedule
from asgrad.methods.parts.schedules.warm_up_and_decay import Cosine, LinearDecay, StepDecay, WarmUp

__all__ = ["Cosine", "LinearDecay", "Schedule", "StepDecay", "WarmUp"]
