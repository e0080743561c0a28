"""Sharing the seeds' draws of a problem between replays.

Besides the draws that running replays use, a comparison keeps the two latest of each problem. For a
compiled problem it keeps more while their own arrays fit in 34 MB. Any other draw is repeated when
it is needed.

From a million feature values on, a linear model makes only one copy of its data per draw, and all
draws of a `Perceptron` or a dense table in one process share their samples. Subclasses always copy,
and so do tables with a `test` fraction, whose preprocessing depends on the draw.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Hashable
from functools import cache
from weakref import WeakValueDictionary

from asgrad._base.system import available_memory
from asgrad.engine.replay.preparation import resolve_dtype
from asgrad.kernels import is_builtin
from asgrad.problems.base import CompiledProblem, Packed, Problem

_MIN_RETAINED = 2  # tuning often alternates between two seeds
_RETAINED_BYTES = 2**25  # of packed data; a small problem takes as long to draw as to replay


class DrawCache:
    """The draws of one problem that replays are using, and the most recently used other ones."""

    def __init__(self, problem: Problem) -> None:
        self._problem = problem
        self._get_source = cache(problem._with_shared_rows)
        self._alive: WeakValueDictionary[Hashable, Problem] = WeakValueDictionary()
        self._retained: dict[Hashable, tuple[Problem, Packed | None]] = {}
        self._capacity = _MIN_RETAINED
        self._memory_reserve = available_memory() / 2
        self._lock = threading.RLock()

    def get(self, key: Hashable, draw: Callable[[Problem], Problem]) -> Problem:
        """Return the draw `key`, which `draw` makes of the problem if it is not in memory."""
        with self._lock:
            drawn = self._alive.get(key)
            if key in self._retained:
                self._retained[key] = self._retained.pop(key)
            if drawn is not None:
                return drawn
            self._evict()  # first, to lower the peak
            drawn = draw(self._get_source())
            if drawn is self._get_source():  # a sweep's points share the original's packed data
                drawn = self._problem
            self._alive[key] = drawn
            if not is_builtin(type(drawn)):  # its `pack` must not overlap another `redraw`
                self._retain(key, drawn)
                return drawn
        self._retain(key, drawn)  # without the lock, because packing may copy the data
        return drawn

    def _evict(self) -> None:
        """Release the least recently used draws until there is capacity for another one."""
        while len(self._retained) >= self._capacity:
            del self._retained[next(iter(self._retained))]

    def _retain(self, key: Hashable, drawn: Problem) -> None:
        """Keep `drawn` and its packed data, unless memory is scarce."""
        if available_memory() < self._memory_reserve:
            return
        packed = None
        if isinstance(drawn, CompiledProblem):
            packed = drawn._packed_for_runs(resolve_dtype(drawn, None))
            n_bytes = drawn._count_own_bytes(packed)
            self._capacity = max(_MIN_RETAINED, _RETAINED_BYTES // max(n_bytes, 1))
        with self._lock:
            self._evict()
            self._retained[key] = drawn, packed
