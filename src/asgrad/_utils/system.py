"""What the machine offers to this process: processors, memory, time, and Ctrl-C."""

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
    """Return how many processors this process may use, which may be fewer than the machine has."""
    try:
        count = len(os.sched_getaffinity(0))
    except AttributeError:  # not on every system
        count = os.cpu_count() or 1
    try:
        quota, period = Path("/sys/fs/cgroup/cpu.max").read_text("ascii").split()
        count = min(count, max(1, round(int(quota) / int(period))))
    except (OSError, ValueError):  # no container, or "max", which is no limit
        pass
    return count


@contextmanager
def on_ctrl_c(react: Callable[[Any, Any], None]) -> Iterator[None]:
    """Have Ctrl-C call `react(before, frame)` within, `before` who would have heard it.

    Only the main thread can ask for that; and where it is ignored, as after nohup, it stays so.
    """
    before = signal.getsignal(signal.SIGINT)
    if before is signal.SIG_IGN or threading.current_thread() is not threading.main_thread():
        yield
        return
    signal.signal(signal.SIGINT, lambda _, frame: react(before, frame))
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, before)


def thread_clock() -> float:
    """Return seconds, of which differences say how long this thread took for something.

    What it computed counts, and what it waited for, such as an answer from elsewhere, but not the
    time in which others had its processor. Where the system does not tell these apart, as only
    Linux does, waiting is left out as well.
    """
    queued = _queued()
    return time.thread_time() if queued is None else time.perf_counter() - queued


def _queued() -> float | None:
    """Return the seconds that this thread could have computed, and had no processor."""
    try:
        computed, queued, _ = Path("/proc/thread-self/schedstat").read_text("ascii").split()
    except (OSError, ValueError):
        return None
    return 1e-9 * int(queued) if int(computed) else None  # zeros where nobody counts


def check_memory(owner: str, what: str, n_bytes: float, remedy: str = "") -> None:
    """Raise if `n_bytes` are more than there are; `what` is a plural, the subject of "would take".

    Called before the memory is taken: a system that gives out more than it has kills the process
    later, without a word.
    """
    free = available_memory()
    if not n_bytes <= free:
        raise AsgradError(
            f"{owner}: {what} would take {format_bytes(n_bytes)} of memory, {format_bytes(free)} are "
            f"available{'; ' + remedy if remedy else ''}."
        )


def available_memory() -> float:
    """Return how many bytes could be taken now, as far as can be known; infinity where not."""
    known = [math.inf]
    with suppress(OSError, ValueError, AttributeError):  # not on Windows
        known.append(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"))
    with suppress(OSError, ValueError, StopIteration):
        lines = Path("/proc/meminfo").read_text(encoding="ascii").splitlines()
        said = next(line for line in lines if line.startswith("MemAvailable:"))
        known.append(1024 * int(said.split()[1]))
    for limit in ("memory.max", "memory/memory.limit_in_bytes"):  # of a container
        with suppress(OSError, ValueError):  # "max": none
            known.append(int((Path("/sys/fs/cgroup") / limit).read_text(encoding="ascii")))
    return min(number for number in known if number > 0)


def format_bytes(n_bytes: float) -> str:
    """Return a number of bytes in the unit that suits it."""
    unit = 0
    while n_bytes >= 999.5 and unit < 6:
        n_bytes, unit = n_bytes / 1000, unit + 1
    return f"{n_bytes:.3g} {('B', 'kB', 'MB', 'GB', 'TB', 'PB', 'EB')[unit]}"
