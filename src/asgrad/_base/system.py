"""Operating system resources: CPU count, memory, per-thread timing and Ctrl-C handling."""

from __future__ import annotations

import math
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from types import FrameType
from typing import Any

from asgrad._base.cgroups import cgroup_free_memory
from asgrad.errors import AsgradError

_SWITCH_SECONDS = 1e-4


def cpu_count() -> int:
    """Return the number of CPUs available to this process, by affinity and cgroup quota."""
    import joblib

    return int(joblib.cpu_count())


def handle_as_ctrl_c(number: int, frame: FrameType | None) -> None:
    """Handle a termination signal like Ctrl-C, which shuts the run down cleanly."""
    interrupt_handler = signal.getsignal(signal.SIGINT)
    if not callable(interrupt_handler):  # SIGINT is ignored, as in a shell's background job
        raise KeyboardInterrupt
    interrupt_handler(signal.SIGINT, frame)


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


@contextmanager
def defer_ctrl_c() -> Iterator[None]:
    """Raise KeyboardInterrupt for a first Ctrl-C only after the block; a second one aborts it."""
    received: list[Any] = []

    def defer(previous: Any, frame: Any) -> None:
        received.append(frame)
        signal.signal(signal.SIGINT, previous)

    with on_ctrl_c(defer):
        yield
    if received:
        raise KeyboardInterrupt


@contextmanager
def frequent_thread_switches() -> Iterator[None]:
    """Make a thread that runs Python code hand over the GIL quickly, inside the block.

    By default, a thread that returns from compiled code or a system call waits 5 ms for the GIL. If
    it returns often, it nearly stops while another thread draws a figure or imports a package.
    """
    previous = sys.getswitchinterval()
    if previous < 2 * _SWITCH_SECONDS:  # an enclosing or concurrent block restores the interval
        yield
        return
    sys.setswitchinterval(_SWITCH_SECONDS)
    try:
        yield
    finally:
        sys.setswitchinterval(previous)


def thread_clock() -> float:
    """Return a clock in seconds for timing the current thread; only differences are meaningful.

    The clock counts computation and blocking, such as waiting for I/O, but not time spent waiting
    for a CPU. Only Linux reports the latter; on other systems the clock counts CPU time only.
    """
    queued = _run_queue_seconds()
    return time.thread_time() if queued is None else time.perf_counter() - queued


def _run_queue_seconds() -> float | None:
    """Return the seconds that this thread has waited for a CPU, or None if unknown."""
    try:
        computed, queued, _ = Path("/proc/thread-self/schedstat").read_text("ascii").split()
    except OSError, ValueError:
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
    """Return the bytes that this process can still allocate.

    This is the minimum of the machine's free memory and what cgroups and ulimit leave.
    """
    import psutil

    with suppress(psutil.Error, OSError):
        resident = psutil.Process().memory_info().rss
        free: float = psutil.virtual_memory().available
        return min(free, free_address_space(), cgroup_free_memory(resident))
    return math.inf  # it is unknown without /proc


def free_address_space() -> float:
    """Return the bytes that ``ulimit -v`` and ``ulimit -d`` leave, or infinity without a limit."""
    free = math.inf
    with suppress(ImportError):  # not on Windows
        import resource

        for kind, used in ((resource.RLIMIT_AS, "vms"), (resource.RLIMIT_DATA, "data")):
            if (limit := resource.getrlimit(kind)[0]) != resource.RLIM_INFINITY:
                import psutil

                with suppress(psutil.Error, OSError):
                    free = min(free, limit - getattr(psutil.Process().memory_info(), used, 0))
    return max(free, 0)


def format_bytes(n_bytes: float) -> str:
    """Format a number of bytes with a decimal unit, e.g. "8.5 GB"."""
    unit = 0
    while n_bytes >= 999.5 and unit < 6:
        n_bytes, unit = n_bytes / 1000, unit + 1
    return f"{n_bytes:.3g} {('B', 'kB', 'MB', 'GB', 'TB', 'PB', 'EB')[unit]}"
