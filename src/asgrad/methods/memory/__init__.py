"""Shared-memory SGD schemes such as Hogwild! and Leashed-SGD, and their worker options."""

from asgrad.methods.memory.base import Scheme
from asgrad.methods.memory.lap_sgd import FSGDLA, LAP, LPP
from asgrad.methods.memory.options import SharedMemory
from asgrad.methods.memory.schemes import ASSM, PASSM, Atomic, Downpour, Hogwild, Leashed, Locked

__all__ = [
    "ASSM",
    "Atomic",
    "Downpour",
    "FSGDLA",
    "Hogwild",
    "LAP",
    "LPP",
    "Leashed",
    "Locked",
    "PASSM",
    "Scheme",
    "SharedMemory",
]
