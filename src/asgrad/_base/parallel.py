"""Elementwise work on a large array, shared among all cores."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from functools import cache

from asgrad._base.system import cpu_count

LARGE = 1 << 21
"""The array size from which elementwise work is worth several threads and copies are avoided."""
ALIGNMENT = 4096
_RANGES_PER_THREAD = 4  # so that a thread that shares its core with a worker can take fewer


def for_ranges(size: int, function: Callable[[int, int], None], max_threads: int = 0) -> None:
    """Call function(begin, end) on all cores, for ranges that cover [0, size).

    Each range begins at a multiple of `ALIGNMENT`. The function should release the GIL. A size
    below `LARGE` gets one thread, and a positive `max_threads` limits their number.
    """
    n_cores, pool = _get_pool()
    n_threads = min(max_threads or n_cores, n_cores)
    if size < LARGE or n_threads == 1:
        function(0, size)
        return
    length = ALIGNMENT * -(-size // (ALIGNMENT * _RANGES_PER_THREAD * n_threads))
    begins = deque(range(0, size, length))

    def take_ranges() -> None:
        while True:
            try:
                begin = begins.popleft()
            except IndexError:
                return
            function(begin, min(begin + length, size))

    helpers: list[Future[None]] = []
    with suppress(RuntimeError):  # no thread can be started, as at interpreter shutdown
        helpers += (pool.submit(take_ranges) for _ in range(n_threads - 1))
    try:
        take_ranges()
    finally:
        for helper in helpers:
            if not helper.cancel():
                helper.result()


@cache
def _get_pool() -> tuple[int, ThreadPoolExecutor]:
    """Return the number of cores, and the threads that all runs of the process share."""
    return (n_cores := cpu_count()), ThreadPoolExecutor(n_cores, "asgrad-ranges")
