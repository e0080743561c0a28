"""Delay-adaptive stepsize rules."""
# ruff: noqa: F401, F403

from asgrad.methods.parts.stepsizes import *
from asgrad.methods.parts.stepsizes import __all__
