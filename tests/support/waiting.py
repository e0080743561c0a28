"""Timeouts that exclude compilation, which can take minutes on a busy machine without a cache."""

import queue
import threading
import time

from numba.core import event

LIMIT = 600.0
"""Seconds after which a wait counts as a hang. On a busy machine, imports alone take minutes."""
HEARTBEAT_LIMIT = 10
"""The `worker_timeout` of tests that wait for it to expire. No live worker may miss it."""


class _Clock(event.Listener):
    """A monotonic clock that stands still while a thread holds or awaits Numba's compiler lock."""

    def __init__(self):
        self._lock = threading.RLock()
        self._depth = 0
        self._seconds = 0.0
        self._last = time.monotonic()

    def __call__(self, depth_change=0):
        with self._lock:
            now = time.monotonic()
            if not self._depth:
                self._seconds += now - self._last
            self._last = now
            self._depth = max(0, self._depth + depth_change)
            return self._seconds

    def on_start(self, _):
        self(1)

    def on_end(self, _):
        self(-1)


clock = _Clock()
event.register("numba:compiler_lock", clock)


def wait_for(wait, seconds):
    """Return `wait(timeout=seconds)`, extended by the time that this process spends compiling.

    `wait` reports a timeout as the methods of events, queues and futures do.
    """
    deadline = clock() + seconds
    while True:
        try:
            result = wait(timeout=max(deadline - clock(), 0.01))
        except TimeoutError, queue.Empty:
            if clock() >= deadline:
                raise
        else:
            if result is not False or clock() >= deadline:
                return result


def wait_until(condition, explain=lambda: "The condition never held."):
    """Poll `condition` and return its first true result. After `LIMIT`, fail with `explain()`."""
    deadline = clock() + LIMIT
    pause = 0.001
    while not (result := condition()):
        assert clock() < deadline, explain()
        time.sleep(pause)
        pause = min(1.1 * pause, 0.05)
    return result
