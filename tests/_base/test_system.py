"""Tests of the memory check and the thread clock."""

from __future__ import annotations

import math
import time
from types import SimpleNamespace

import psutil
import pytest

from asgrad._base import system
from asgrad._base.system import available_memory, check_memory


@pytest.mark.parametrize(
    ("n_bytes", "message"),
    [
        (1001, "1 kB"),
        (8 * 10**12, "8 TB"),
        (8.5 * 10**9, "8.5 GB"),
        (999_600, "1 MB"),
        (8 * 10**300, "8e+282 EB"),
        (math.inf, "inf EB"),
        (math.nan, "nan B"),
    ],
)
def test_allocation_beyond_available_memory_is_rejected(error_line, monkeypatch, n_bytes, message):
    monkeypatch.setattr(system, "available_memory", lambda: 1000)
    check_memory("Thing", "7 rows", 1000)
    text = error_line(lambda: check_memory("Thing", "7 rows", n_bytes, "take fewer rows"))
    expected = f"would take {message} of memory, 1 kB are available; take fewer rows."
    assert text == f"Thing: 7 rows {expected}"


def test_available_memory_is_plausible():
    assert 1e6 < available_memory() < 1e15


@pytest.mark.skipif(system._run_queue_seconds() is None, reason="no scheduler statistics")
def test_thread_clock_counts_sleep():
    start = system.thread_clock()
    time.sleep(0.02)
    assert system.thread_clock() - start > 0.015  # excludes waiting for a CPU after the sleep


@pytest.mark.parametrize(("name", "used"), [("RLIMIT_AS", "vms"), ("RLIMIT_DATA", "data")])
def test_available_memory_respects_ulimit(monkeypatch, name, used):
    resource = pytest.importorskip("resource")
    limits = {getattr(resource, name): 5000}
    monkeypatch.setattr(
        resource, "getrlimit", lambda kind: (limits.get(kind, resource.RLIM_INFINITY), -1)
    )
    usage = SimpleNamespace(rss=0, **{used: 3000})
    monkeypatch.setattr(psutil.Process, "memory_info", lambda _: usage)
    assert available_memory() == 2000


def test_available_memory_respects_cgroups(monkeypatch):
    monkeypatch.setattr(system, "cgroup_free_memory", lambda resident: 0)
    assert available_memory() == 0


def test_memory_is_unknown_without_proc(monkeypatch):
    def fail():
        raise psutil.NoSuchProcess(1)

    monkeypatch.setattr(psutil, "Process", fail)
    assert available_memory() == math.inf
