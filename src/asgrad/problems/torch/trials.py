"""Trials of the user's code, in which an error is one of the possible answers."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import torch


@contextmanager
def may_fail() -> Iterator[None]:
    """Suppress any error but a lack of memory, because the free memory must not choose a result.

    Use it only if the failure answers the trial's question, or if a later step reports it.
    """
    try:
        yield
    except Exception as error:
        if isinstance(error, MemoryError) or is_out_of_memory(error):
            raise


def is_out_of_memory(error: BaseException | None) -> bool:
    """Return True if `error` or its cause says that a device is full. MPS has no class for it."""
    if isinstance(error, RuntimeError) and "MPS backend out of memory" in str(error):
        return True
    return error is not None and (
        isinstance(error, torch.OutOfMemoryError) or is_out_of_memory(error.__cause__)
    )
