"""Pickling compiled functions by value. Numba's own pickler would refer to their modules."""

from __future__ import annotations

import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any

from numba.core.caching import FunctionCache
from numba.core.serialize import ReduceMixin

from asgrad.kernels.cache import COPY_PREFIX, enable_cache, fingerprint, python_function


def reduce_compiled(item: Any, is_sent: Callable[[Any], bool]) -> Any:
    """Return the reduction of `item`; None unless it compiles a function that `is_sent`."""
    function = python_function(item) if isinstance(item, ReduceMixin) else None
    if not (function and is_sent(function)):
        return None
    states = item._reduce_states()
    if "uuid" in states:  # a process reuses the machine code that it has under this key
        states["uuid"] = f"{states['uuid']}-{fingerprint(function)}"
    is_cached = isinstance(getattr(item, "_cache", None), FunctionCache)
    return _rebuild, (item._reduce_class(), states, function, is_cached)


def _rebuild(kind: Any, states: dict[str, Any], function: Any, is_cached: bool) -> Any:
    """Return a compiled function. It gets a stand-in for its module, which Numba will import."""
    name = function.__module__ = COPY_PREFIX + str(function.__module__).removeprefix(COPY_PREFIX)
    vars(sys.modules.setdefault(name, ModuleType(name))).update(function.__globals__, __name__=name)
    compiled = kind._rebuild(**states)
    if is_cached:
        enable_cache(compiled)
    return compiled
