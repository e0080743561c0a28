"""Jobs with several gradients: gradient accumulation and local steps."""

from asgrad.work.accumulation import Accumulation
from asgrad.work.base import Work
from asgrad.work.local_adam import LocalAdam
from asgrad.work.local_steps import LocalSteps

__all__ = ["Accumulation", "LocalAdam", "LocalSteps", "Work"]
