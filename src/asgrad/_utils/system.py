"""Operating system resources: CPU count, memory, per-thread timing and Ctrl-C handling."""

from __future__ import annotations

import math
import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from asgrad.errors import AsgradError


def cpu_count() -> int:
    """Return the number of CPUs available to this process, by affinity and cgroup v2 quota.

    ``joblib.cpu_count`` is not used: it rounds a fractional quota up, and is slow to import.
    """
    try:
        count = len(os.sched_getaffinity(0))
    except AttributeError:  # not available on every platform
        count = os.cpu_count() or 1
    try:
        quota, period = Path("/sys/fs/cgroup/cpu.max").read_text("ascii").split()
        count = min(count, max(1, round(int(quota) / int(period))))
    except (OSError, ValueError):  # no cgroup, or "max" (no limit)
        pass
    return count


@contextmanager
def on_ctrl_c(handler: Callable[[Any, Any], None]) -> Iterator[None]:
    """Call ``handler(previous_handler, frame)`` on Ctrl-C inside the block.

    This has no effect outside the main thread, or if SIGINT is ignored, as in a background job.
    """
    previous = signal.getsignal(signal.SIGINT)
    if previous is signal.SIG_IGN or threading.current_thread() is not threading.main_thread():
        yield
        return
    signal.signal(signal.SIGINT, lambda _, frame: handler(previous, frame))
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, previous)


def thread_clock() -> float:
    """Return a clock in seconds for timing the current thread; only differences are meaningful.

    The clock counts computation and blocking, such as waiting for I/O, but not time spent waiting
    for
    a CPU. Only Linux reports the latter; on other systems the clock counts CPU time only.
    """
    queued = _run_queue_seconds()
    return time.thread_time() if queued is None else time.perf_counter() - queued


def _run_queue_seconds() -> float | None:
    """Return the seconds that this thread has waited for a CPU, or None if unknown."""
    try:
        computed, queued, _ = Path("/proc/thread-self/schedstat").read_text("ascii").split()
    except (OSError, ValueError):
        return None
    # all zeros if scheduler statistics are off
    return 1e-9 * int(queued) if int(computed) else None


def check_memory(caller: str, subject: str, n_bytes: float, hint: str = "") -> None:
    """Raise if `n_bytes` exceeds the available memory.

    Call this before allocating: a system that overcommits memory kills the process later without a
    message. `subject` is the subject of "would take" in the message, and `hint` suggests a fix.
    """
    free = available_memory()
    if not n_bytes <= free:
        raise AsgradError(
            f"{caller}: {subject} would take {format_bytes(n_bytes)} of memory, "
            f"{format_bytes(free)} are available{'; ' + hint if hint else ''}."
        )


def available_memory() -> float:
    """Return an estimate of the available memory in bytes, or infinity if it is unknown."""
    limits = [math.inf]
    with suppress(OSError, ValueError, AttributeError):  # not on Windows
        limits.append(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"))
    with suppress(OSError, ValueError, StopIteration):
        lines = Path("/proc/meminfo").read_text(encoding="ascii").splitlines()
        entry = next(line for line in lines if line.startswith("MemAvailable:"))
        limits.append(1024 * int(entry.split()[1]))
    # container limits, cgroup v2 and v1
    for limit in ("memory.max", "memory/memory.limit_in_bytes"):
        with suppress(OSError, ValueError):  # "max" means no limit
            limits.append(int((Path("/sys/fs/cgroup") / limit).read_text(encoding="ascii")))
    return min(number for number in limits if number > 0)


def format_bytes(n_bytes: float) -> str:
    """Format a number of bytes with a decimal unit, e.g. "8.5 GB"."""
    unit = 0
    while n_bytes >= 999.5 and unit < 6:
        n_bytes, unit = n_bytes / 1000, unit + 1
    return f"{n_bytes:.3g} {('B', 'kB', 'MB', 'GB', 'TB', 'PB', 'EB')[unit]}"
