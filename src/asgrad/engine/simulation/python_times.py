# mypy: allow-untyped-defs
"""Calls of a time model in plain Python from the compiled event loop."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from asgrad.kernels import compiled
from asgrad.kernels.python_calls import call_python
from asgrad.kernels.timestamps import to_ordinal
from asgrad.times.base import SECONDS

_FUNCTION, _SHAPE, _TIME = range(3)


class PythonTimes:
    """A duration function with its scales, which `call_times` calls if it is given `buffer`."""

    def __init__(self, seconds: Callable, scales: np.ndarray):
        self._seconds, self._scales = seconds, scales
        self.buffer = np.array([id(self), 0, 0], np.int64).view(np.float64)
        """Passes the numbers that are not integers. It is valid as long as this object exists."""

    def __call__(self, key: int, worker: int, draw: int) -> None:
        """Replace the start time in the buffer with the duration."""
        _, shape, start = self.buffer.tolist()
        self.buffer[_TIME] = self._seconds(self._scales, shape, key, worker, draw, start)


@compiled(SECONDS)
def call_times(buffer, shape, key, worker, draw, start):
    """Return the duration that the `PythonTimes` with this `buffer` computes."""
    buffer[_SHAPE], buffer[_TIME] = shape, start
    call_python(to_ordinal(buffer[_FUNCTION]), key, worker, draw)
    return buffer[_TIME]
