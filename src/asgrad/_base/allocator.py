"""Control of glibc's memory allocator. The functions do nothing with other C libraries."""

from __future__ import annotations

import ctypes
from contextlib import suppress

_TRIM_THRESHOLD, _MMAP_THRESHOLD = -1, -3  # from malloc.h


def retain_freed_memory() -> None:
    """Make the C allocator keep freed memory for reuse.

    Otherwise every message of a few hundred kB is returned to the system page by page and then
    requested again.
    """
    with suppress(AttributeError, OSError, TypeError):
        mallopt = ctypes.CDLL(None).mallopt
        mallopt(_TRIM_THRESHOLD, 1 << 30)
        mallopt(_MMAP_THRESHOLD, 1 << 25)


def trim_heap() -> None:
    """Return freed memory to the system. Large arrays cannot reuse what small ones have freed."""
    with suppress(AttributeError, OSError, TypeError):
        ctypes.CDLL(None).malloc_trim(0)
