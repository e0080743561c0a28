"""Summaries and copies of the containers on a user's object, to notice that a run changed them."""

from __future__ import annotations

import random
from collections import deque
from copy import copy
from dataclasses import fields, is_dataclass
from itertools import islice

import numpy as np

CONTAINERS = list | dict | set | deque | np.ndarray
GENERATORS = np.random.Generator | np.random.RandomState | random.Random
# These limits keep both cheap if an object holds a dataset.
_MAX_ITEMS = 64  # per container or array
_MAX_DEPTH = 3
_MAX_COPIED = 100_000  # elements of an array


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
            if value.size <= _MAX_COPIED and depth == 0:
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


def copy_contents(value: object, depth: int = 0) -> object:
    """Return a copy of a container and of those within it; any other object is shared."""
    if isinstance(value, np.ndarray):
        return value.copy() if value.size <= _MAX_COPIED and depth == 0 else value
    if not isinstance(value, CONTAINERS) or depth == _MAX_DEPTH:
        return value
    if type(value) is list:
        return [copy_contents(item, depth + 1) for item in value]
    if type(value) is dict:
        return {key: copy_contents(item, depth + 1) for key, item in value.items()}
    try:
        return copy(value)
    except Exception:  # a subclass may be read-only, or have another constructor
        return value
