"""Learning rate schedules."""
# ruff: noqa: F401, F403

from asgrad.methods.parts.schedules import *
from asgrad.methods.parts.schedules import __all__
