"""Zero-copy transfer of gradients from a local worker process to the server.

An anonymous in-memory file (Linux memfd) holds slots of equal size. The server leases a slot with
each job, and the worker writes the gradient into it. A slot becomes free when the server no longer
references its array. If all slots are in use, gradients take the normal route through Ray. The
memory is released when the worker exits.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import sys
from pathlib import Path
from typing import NamedTuple

import numpy as np

_MAX_SLOTS = 8  # per worker
_CLOSE_ON_EXEC = 1  # the default of `os.memfd_create`


class SlotFileAddress(NamedTuple):
    """The path at which a worker can open the server's shared memory, and values to verify it."""

    machine: str
    path: str
    device: int
    inode: int


class SharedSlots:
    """A shared-memory file divided into slots, each an array of shape (dim, 1).

    The file is closed when this object is garbage collected.

    Parameters
    ----------
    file : int
        File descriptor. This object takes ownership of it.
    dim : int
        Number of values per slot.
    dtype : str
        Floating-point type.
    """

    _file = -1

    def __init__(self, file: int, dim: int, dtype: str):
        self._file = file
        self._dim = dim
        self._dtype = np.dtype(dtype)
        page = mmap.ALLOCATIONGRANULARITY
        self._n_bytes = dim * self._dtype.itemsize
        self._stride = -(-self._n_bytes // page) * page
        self._arrays: dict[int, np.ndarray] = {}

    def __getitem__(self, slot: int) -> np.ndarray:
        """Return the array with index `slot` in the shared file, mapping it on first use."""
        if slot not in self._arrays:
            memory = mmap.mmap(self._file, self._n_bytes, offset=slot * self._stride)
            self._arrays[slot] = np.frombuffer(memory, self._dtype).reshape(-1, 1)
        return self._arrays[slot]

    def __del__(self) -> None:
        """Close the file. Arrays that are still in use keep their memory."""
        if self._file >= 0:
            os.close(self._file)


class SlotPool(SharedSlots):
    """The shared-memory buffers (slots) in which the server receives one worker's gradients.

    The pool grows on demand, up to `_MAX_SLOTS`.

    Parameters
    ----------
    dim : int
        Number of values per slot.
    dtype : str
        Floating-point type.

    Raises
    ------
    OSError
        If the system does not support memfd files or cannot open another one.
    """

    def __init__(self, dim: int, dtype: str):
        super().__init__(_create_memfd(), dim, dtype)
        path = f"/proc/{os.getpid()}/fd/{self._file}"
        self.address = SlotFileAddress(_boot_id(), path, *_file_id(path))
        self._free: list[int] = []
        self._n_slots = 0

    def lease(self) -> SlotLease | None:
        """Reserve a shared-memory buffer for one gradient, or return None if none is available."""
        if not self._free and not self._add_slot():
            return None
        slot = self._free.pop()
        return SlotLease(slot, self[slot], self._free)

    def _add_slot(self) -> bool:
        """Grow the shared file by one buffer. Return False at the limit or on a system error."""
        if self._n_slots == _MAX_SLOTS:
            return False
        try:
            os.truncate(self._file, (self._n_slots + 1) * self._stride)
            self[self._n_slots]
        except OSError:  # each mapping also needs a file descriptor
            return False
        self._free.append(self._n_slots)
        self._n_slots += 1
        return True


class SlotLease:
    """A shared-memory buffer that stays reserved while this object or an array made from it lives.

    Parameters
    ----------
    slot : int
        Index of the buffer in its pool.
    array : ndarray of shape (dim, 1)
        The buffer's memory.
    free : list of int
        The pool's free list, to which the index returns.
    """

    def __init__(self, slot: int, array: np.ndarray, free: list[int]):
        self.slot = slot
        self._array = array
        self._free = free
        # Arrays created through this interface, and their views, keep the lease alive. Views of
        # `array` would reference only the underlying memory.
        self.__array_interface__ = array.__array_interface__

    @property
    def array(self) -> np.ndarray:
        """The reserved shared memory, as a float array of shape (dim, 1)."""
        return np.asarray(self)

    def __del__(self) -> None:
        """Return the shared-memory buffer to the pool's free list."""
        self._free.append(self.slot)


def attach(address: SlotFileAddress | None, dim: int, dtype: str) -> SharedSlots | None:
    """Open the server's shared memory at `address`, as arrays of `dim` values of `dtype`.

    Return None if the server runs on another machine or is not visible to this process.
    """
    if address is None:
        return None
    try:
        # Verify before opening: on another machine the path could be any file.
        if address != (_boot_id(), address.path, *_file_id(address.path)):
            return None
        return SharedSlots(os.open(address.path, os.O_RDWR | os.O_CLOEXEC), dim, dtype)
    except OSError:
        return None


def _create_memfd() -> int:
    """Create an anonymous in-memory file and return its descriptor."""
    if sys.platform != "linux":  # workers open the file through /proc
        raise OSError("shared gradient buffers require Linux.")
    if hasattr(os, "memfd_create"):
        return os.memfd_create("asgrad")
    # Conda's Python is built for systems without memfd_create, but usually runs on ones that have
    # it.
    create = getattr(ctypes.CDLL(None, use_errno=True), "memfd_create", None)
    if create is None:
        raise OSError("this system has no memfd_create.")
    file: int = create(b"asgrad", _CLOSE_ON_EXEC)
    if file < 0:
        raise OSError(ctypes.get_errno(), "memfd_create")
    return file


def _boot_id() -> str:
    """Return an ID that is unique to this machine and boot."""
    return Path("/proc/sys/kernel/random/boot_id").read_text()


def _file_id(path: str) -> tuple[int, int]:
    """Return a file's device and inode."""
    stat = os.stat(path)
    return stat.st_dev, stat.st_ino
