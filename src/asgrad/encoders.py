"""Transforms of messages: clipping, momentum, compression in both directions, and faults."""
# ruff: noqa: F401, F403

from asgrad.methods.parts.encoders import *
from asgrad.methods.parts.encoders import __all__
