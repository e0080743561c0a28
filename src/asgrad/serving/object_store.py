"""Keeping Ray's object store out of the resident memory of a process."""

from __future__ import annotations

import ctypes
import mmap
import sys
from contextlib import suppress
from pathlib import Path

_MIN_BYTES = 1 << 24


def unmap_object_store(model_bytes: int) -> None:
    """Unmap the pages of Ray's object store from this process after a model transfer.

    A page that a process has touched once counts toward its resident memory from then on, although
    the store has long reused it. Schedulers such as Slurm add up these figures and kill the job.
    The mapping is shared, so no data is lost: a page that is needed again is mapped again. Nothing
    is done if the model's size, `model_bytes`, is small.
    """
    if model_bytes < _MIN_BYTES or sys.platform != "linux":
        return
    with suppress(OSError):
        lines = Path("/proc/self/maps").read_text("utf-8", "replace").splitlines()
        for line in [line for line in lines if "/plasma" in line]:
            span, permissions = line.split()[:2]
            if permissions.endswith("s"):
                begin, end = (int(address, 16) for address in span.split("-"))
                region = ctypes.c_void_p(begin), ctypes.c_size_t(end - begin)
                ctypes.CDLL(None).madvise(*region, mmap.MADV_DONTNEED)
