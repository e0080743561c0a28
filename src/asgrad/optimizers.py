"""Server-side optimizers, which turn a step's direction into a model update."""
# ruff: noqa: F401, F403

from asgrad.methods.parts.optimizers import *
from asgrad.methods.parts.optimizers import __all__
