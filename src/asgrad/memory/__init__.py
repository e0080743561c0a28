"""Shared-memory SGD schemes such as Hogwild! and Leashed-SGD, and their worker options."""

from asgrad._compat.names import deprecated_names
from asgrad.memory.options import SharedMemory
from asgrad.memory.schemes import (
    ASSM,
    FSGDLA,
    LAP,
    LPP,
    PASSM,
    Atomic,
    Downpour,
    Hogwild,
    Leashed,
    Locked,
    Scheme,
)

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


__getattr__ = deprecated_names(__name__)
