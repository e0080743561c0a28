"""Transfer of gradients through shared memory."""

from __future__ import annotations

import ctypes
import gc
import mmap
import os
import subprocess
import sys

import numpy as np
import pytest

from asgrad.training.workers.ray.shared_memory import SlotPool, attach

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="memfd requires Linux"),
]

WRITER = """
import sys
from asgrad.training.workers.ray.shared_memory import SlotFileAddress, attach
machine, path, device, inode, place = sys.argv[1:]
places = attach(SlotFileAddress(machine, path, int(device), int(inode)), 5000, "float64")
places[int(place)][:, 0] = range(5000)
"""


def test_write_from_another_process_is_visible():
    """Uses the second slot, whose offset is rounded up to a page."""
    pool = SlotPool(5000, "float64")
    first, second = pool.lease(), pool.lease()
    address = [str(part) for part in pool.address]
    subprocess.run([sys.executable, "-c", WRITER, *address, str(second.slot)], check=True)
    assert second.array.shape == (5000, 1)
    np.testing.assert_array_equal(second.array[:, 0], np.arange(5000.0))
    assert not first.array.any()


def test_slot_is_reused_only_without_views():
    pool = SlotPool(3, "float32")
    lease = pool.lease()
    view = lease.array.reshape(-1)[1:]
    del lease
    gc.collect()
    assert pool.lease().slot == 1
    del view
    gc.collect()
    assert {pool.lease().slot for _ in range(3)} <= {0, 1}
    leases = [pool.lease() for _ in range(3)]
    assert sorted(lease.slot for lease in leases) == [0, 1, 2]


def test_arrays_outlive_the_file():
    pool = SlotPool(4, "float64")
    reader = attach(pool.address, 4, "float64")
    lease = pool.lease()
    reader[lease.slot][:] = 7.0
    array = lease.array
    del pool, lease, reader
    gc.collect()
    np.testing.assert_array_equal(array, np.full((4, 1), 7.0))


def test_attach_rejects_other_machine_or_file(monkeypatch):
    pool = SlotPool(4, "float64")
    address = pool.address
    assert attach(address, 4, "float64") is not None
    assert attach(None, 4, "float64") is None
    assert attach(address._replace(machine="another"), 4, "float64") is None
    assert attach(address._replace(path="/proc/0/fd/0"), 4, "float64") is None
    other = SlotPool(4, "float64")
    assert attach(address._replace(path=other.address.path), 4, "float64") is None


def test_memfd_falls_back_to_libc(monkeypatch):
    monkeypatch.delattr(os, "memfd_create", raising=False)
    pool = SlotPool(4, "float64")
    assert attach(pool.address, 4, "float64") is not None
    monkeypatch.setattr(ctypes, "CDLL", lambda *_, **__: object())
    with pytest.raises(OSError, match="memfd_create"):
        SlotPool(4, "float64")


def test_slot_limit_and_failed_growth(monkeypatch):
    pool = SlotPool(4, "float64")
    held = [pool.lease() for _ in range(20)]
    taken = [lease.slot for lease in held if lease is not None]
    assert taken == list(range(8))
    del held
    gc.collect()
    again = [pool.lease() for _ in range(9)]
    assert sorted(lease.slot for lease in again[:8]) == list(range(8))
    assert again[8] is None
    others = SlotPool(4, "float64")

    def fail(*arguments, **options):
        raise OSError(24, "Too many open files")

    with monkeypatch.context() as limited:
        limited.setattr(mmap, "mmap", fail)
        assert others.lease() is None
    assert [others.lease().slot for _ in range(3)] == [0, 0, 0]


def test_files_are_closed():
    before = len(os.listdir("/proc/self/fd"))
    for _ in range(3):
        pool = SlotPool(4, "float64")
        reader = attach(pool.address, 4, "float64")
        reader[pool.lease().slot][:] = 1.0
        del pool, reader
    gc.collect()
    assert len(os.listdir("/proc/self/fd")) == before
