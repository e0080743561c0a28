"""One model in memory, many threads: Hogwild!, Leashed-SGD and their kin."""

from asgrad.memory.options import SharedMemory
from asgrad.memory.schemes import (
    Atomic,
    Blocks,
    Downpour,
    Federated,
    Groups,
    HalfLocked,
    Hogwild,
    Leashed,
    Locked,
    PartialGroups,
    Scheme,
)

__all__ = [
    "Atomic",
    "Blocks",
    "Downpour",
    "Federated",
    "Groups",
    "HalfLocked",
    "Hogwild",
    "Leashed",
    "Locked",
    "PartialGroups",
    "Scheme",
    "SharedMemory",
]
