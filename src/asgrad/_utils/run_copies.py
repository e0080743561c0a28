"""The copies on which runs of a user's method or time model work, so that they share no state."""

from __future__ import annotations

import io
from collections import deque
from contextlib import suppress
from copy import copy, deepcopy
from types import CellType, FunctionType, MethodType, ModuleType
from typing import Any, TypeVar

import numpy as np
from numba.core.dispatcher import Dispatcher

from asgrad._utils._contents import GENERATORS
from asgrad._utils.component import ASSIGNED, CONSTRUCTION, RUNS, Component, Runs

T = TypeVar("T")
_PLAIN = {bool, int, float, str, type(None), np.float64, np.int64}
_MAX_DEPTH = 6  # of the search for shared values; a library's object may refer to very many


class RunsOnCopy(Component):
    """Base of the objects whose Python hooks may keep state on `self`."""

    @property
    def last_run(self) -> Any:
        """The copy on which the latest run in this process worked, or None before the first."""
        return vars(self).get("last_run", vars(self).get(RUNS, Runs).last)

    @last_run.setter
    def last_run(self, value: Any) -> None:  # a user's class may have its own use for this name
        vars(self)["last_run"] = value


def get_run_attribute(component: object, name: str) -> Any:
    """Return an attribute that `component` lacks, but that its latest run has created."""
    attributes = getattr(vars(component).get(RUNS, Runs).last, "__dict__", {})
    return attributes[name] if name in attributes else object.__getattribute__(component, name)


def copy_for_run(component: T, *, shares_generators: bool = True) -> T:
    """Return the copy of `component` that one run may change, and keep it as its `last_run`."""
    clone = copy_deeply(component, shares_generators=shares_generators)
    vars(component).setdefault(RUNS, Runs()).last = clone
    return clone


def copy_deeply(component: T, *, shares_generators: bool = True) -> T:
    """Return a deep copy, in which problems and values that cannot be copied are shared.

    A method also shares its random generators, whose copies would repeat their numbers for every
    seed. A user's `__getstate__` is bypassed, because it may omit what a run needs.
    """
    clone = object.__new__(type(component))
    state: Any = object.__getstate__(component)
    slots = state[1] if isinstance(state, tuple) else {}
    attributes = vars(component).copy()
    for name in (ASSIGNED, CONSTRUCTION, RUNS):
        attributes.pop(name, None)
    memo: dict[int, Any] = {id(component): clone}
    shared = GENERATORS if shares_generators else ()
    _prepare(attributes | slots, memo, shared, {id(component)})
    vars(clone).update({name: _copy(value, memo) for name, value in attributes.items()})
    for name, value in slots.items():
        object.__setattr__(clone, name, _copy(value, memo))
    return clone


def is_shared(value: object) -> bool:
    """Return True for a file, module, kernel, problem or read-only array, which no run copies."""
    is_read_only = isinstance(value, np.ndarray) and not value.flags.writeable
    is_problem = hasattr(type(value), "fingerprint_inputs")
    return is_read_only or is_problem or isinstance(value, io.IOBase | ModuleType | Dispatcher)


def _prepare(value: Any, memo: dict[int, Any], shared: Any, seen: set[int], depth: int = 0) -> None:
    """Enter into `memo` the objects within `value` that `deepcopy` would copy wrongly or slowly."""
    if type(value) in _PLAIN or id(value) in seen or isinstance(value, type):
        return
    seen.add(id(value))
    if is_shared(value) or isinstance(value, shared):
        memo[id(value)] = value
    elif isinstance(value, FunctionType):
        memo[id(value)] = _rebind(value, memo)
    elif type(value) is list and _PLAIN.issuperset(map(type, value)):
        memo[id(value)] = copy(value)  # about 20 times as fast, for a table of measurements
    elif depth < _MAX_DEPTH:
        items = value if isinstance(value, list | tuple | set | deque) else ()
        named = value if isinstance(value, dict) else getattr(value, "__dict__", None)
        for item in [*items, *(named.values() if isinstance(named, dict) else ())]:
            _prepare(item, memo, shared, seen, depth + 1)


def _rebind(function: FunctionType, memo: dict[int, Any]) -> FunctionType:
    """Return a function whose closure has the copy in place of the original, as in a lambda."""
    original, clone = next(iter(memo.items()))
    cells = list(function.__closure__ or ())
    for index, cell in enumerate(cells):
        with suppress(ValueError):  # the variable is not bound yet
            if id(value := cell.cell_contents) == original:
                cells[index] = CellType(clone)
            elif isinstance(value, MethodType) and id(value.__self__) == original:
                cells[index] = CellType(MethodType(value.__func__, clone))
    if all(new is old for new, old in zip(cells, function.__closure__ or (), strict=True)):
        return function
    rebound = FunctionType(
        function.__code__, function.__globals__, None, function.__defaults__, tuple(cells)
    )
    rebound.__kwdefaults__ = function.__kwdefaults__
    return rebound


def _copy(value: Any, memo: dict[int, Any]) -> Any:
    size = len(memo)
    try:
        return deepcopy(value, memo)
    except Exception:  # it holds a lock, a connection or the like
        while len(memo) > size:  # these copies may be incomplete
            memo.popitem()
    if type(value) is dict:
        return {key: _copy(item, memo) for key, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(_copy(item, memo) for item in value)
    return value
