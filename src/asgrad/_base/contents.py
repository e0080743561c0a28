"""Summaries of the containers on a user's object, to notice that a run changed them."""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import fields, is_dataclass
from itertools import islice

import numpy as np

GENERATORS = np.random.Generator | np.random.RandomState | random.Random
# These limits keep a summary cheap if an object holds a dataset.
_MAX_ITEMS = 64  # per container or array
_MAX_DEPTH = 3
_MAX_COMPARED = 100_000  # elements of an array


def summarize(value: object, depth: int = 0) -> object:
    """Return a sample of the contents of `value`, or None if its type is unknown."""
    try:
        return _summarize(value, depth)
    except Exception:  # a subclass may refuse to be read, as `SystemRandom` does
        return None


def _summarize(value: object, depth: int) -> object:
    match value:
        case int() | float() | str() | np.generic():
            return repr(value)
        case np.ndarray():
            if value.size <= _MAX_COMPARED and depth == 0:
                return value.tobytes()
            return value.flat[:: 1 + value.size // _MAX_ITEMS].tobytes()
        case np.random.Generator():
            return repr(value.bit_generator.state)
        case np.random.RandomState():
            return summarize(value.get_state())
        case random.Random():
            return value.getstate()
        case dict() | list() | tuple() | set() | deque() if depth < _MAX_DEPTH:
            items = value.values() if isinstance(value, dict) else value
            first = list(islice(items, _MAX_ITEMS))  # another thread may add items meanwhile
            return len(value), [summarize(item, depth + 1) for item in first]
        case _ if is_dataclass(value) and depth < _MAX_DEPTH:
            return [summarize(getattr(value, item.name, None), depth + 1) for item in fields(value)]
    return None


class ChangeDetector:
    """Notices a change of the attributes that `read` returns, or of their contents."""

    def __init__(self, read: Callable[[], Mapping[str, object]]):
        self._read = read
        self._summaries = self._summarize()
        self._n_calls = 0

    def find_change(self) -> str:
        """Return the name of a changed attribute, or ""."""
        old, new = self._summaries, self._summarize()
        return next((name for name in old | new if old.get(name) != new.get(name)), "")

    def poll(self) -> str:
        """Like `find_change`, but look only in calls 1, 2, 4, 8 and so on."""
        self._n_calls += 1
        return self.find_change() if self._n_calls.bit_count() == 1 else ""

    def _summarize(self) -> dict[str, object]:
        return {name: summarize(value) for name, value in self._read().items()}
