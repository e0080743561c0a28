"""The copies on which runs of a user's method or time model work, so that they share no state."""

from __future__ import annotations

import sys
from collections import deque
from contextlib import suppress
from copy import copy, deepcopy
from functools import partial
from types import BuiltinMethodType, CellType, FunctionType, GeneratorType, MethodType, ModuleType
from typing import Any

import numpy as np
from numba.extending import is_jitted

from asgrad._base.component import ASSIGNED, CONSTRUCTION, RUNS, Component, Runs
from asgrad._base.contents import GENERATORS
from asgrad._base.function_copies import get_replacement, replace_functions
from asgrad.errors import AsgradError

_PLAIN = {bool, int, float, str, type(None), np.float64, np.int64}
_CONTAINERS = {"builtins", "collections", "types", "argparse", "functools", "abc", "typing"}
"""The modules of the standard library whose objects only hold other objects."""
_MAX_DEPTH = 8  # of the search for shared values; a library's object may refer to very many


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


def copy_for_run[T](component: T, *, shares_generators: bool = True) -> T:
    """Return the copy of `component` that one run may change, and keep it as its `last_run`."""
    clone = copy_deeply(component, shares_generators=shares_generators)
    vars(component).setdefault(RUNS, Runs()).last = clone
    return clone


def copy_deeply[T](component: T, *, shares_generators: bool = True) -> T:
    """Return a deep copy, in which problems and resources, such as locks, are shared.

    A method also shares its random generators, whose copies would repeat their numbers for every
    seed. A user's `__getstate__` is bypassed, because it may omit what a run needs.
    """
    clone = object.__new__(type(component))
    state: Any = object.__getstate__(component)
    slots = state[1] if isinstance(state, tuple) else {}
    attributes = vars(component).copy()
    for name in (ASSIGNED, CONSTRUCTION, RUNS):
        attributes.pop(name, None)
    copier = _Copier(component, clone, GENERATORS if shares_generators else ())
    copier.prepare([*attributes.values(), *slots.values()])
    vars(clone).update({name: copier.copy(value) for name, value in attributes.items()})
    for name, value in slots.items():
        object.__setattr__(clone, name, copier.copy(value))
    copier.finish()
    return clone


def is_shared(value: object) -> bool:
    """Return True for a value that no run copies, such as a file, a problem or a sentinel.

    A copy of an object with `__del__` would close the resource that it shares with the original.
    """
    cls = type(value)
    if isinstance(value, np.ndarray):
        return not value.flags.writeable
    is_owner = hasattr(cls, "__del__") or hasattr(cls, "fingerprint_inputs")
    return is_owner or cls is object or isinstance(value, ModuleType) or is_jitted(value)


class _Copier:
    """`deepcopy` for the values within `original`, with a memo of those that it would get wrong."""

    def __init__(self, original: object, clone: object, shared: Any):
        self._caller, self._shared = type(original).__name__, shared
        self._memo: dict[int, Any] = {id(original): clone}
        self._found: dict[int, Any] = {id(original): original}
        self._opaque: list[object] = []
        """The outermost objects of libraries. Each is copied or shared as a whole."""
        self._has_functions = False

    def prepare(self, values: list[object]) -> None:
        """Decide which objects within `values` are shared, and redirect functions to the copies."""
        for value in values:
            self._search(value, 0, is_inside=False)
        found = self._found.values()
        cells = [pair for each in found if type(each) is FunctionType for pair in self._bind(each)]
        for value in self._opaque:
            self.copy(value)
        for value in found:  # such as `self.push = self.queue.append`
            if type(value) is BuiltinMethodType and id(value.__self__) in self._found:
                self._memo[id(value)] = getattr(self.copy(value.__self__), value.__name__)
                self._has_functions = True
        for cell, value in cells:
            cell.cell_contents = self.copy(value)
            self._has_functions = True

    def finish(self) -> None:
        """Put the redirected functions into the copies."""
        if self._has_functions:  # visiting a large table would take longer than copying it
            replace_functions(self._memo)

    def copy(self, value: Any) -> Any:
        """Return the copy of `value`, or `value` itself if it cannot be copied."""
        size = len(self._memo)
        try:
            return get_replacement(deepcopy(value, self._memo), self._memo)
        except Exception:  # it holds a lock, a connection or the like
            while len(self._memo) > size:  # these copies may be incomplete
                self._memo.popitem()
            return self._memo.setdefault(id(value), value)

    def _search(self, value: Any, depth: int, is_inside: bool) -> None:
        if type(value) in _PLAIN or id(value) in self._found or isinstance(value, type):
            return
        self._found[id(value)] = value
        if isinstance(value, GeneratorType) and not is_inside:
            raise AsgradError(
                f"{self._caller}: each run works on a copy, but the generator {value.__name__} "
                "cannot be copied; store its values in a list, or create it in a method's start."
            )
        if is_shared(value) or isinstance(value, self._shared):
            self._memo[id(value)] = value
        elif type(value) is list and _PLAIN.issuperset(map(type, value)):
            self._memo[id(value)] = copy(value)  # about 20 times as fast, for a table of times
        elif depth < _MAX_DEPTH:
            contents = _list_contents(value)
            if not is_inside and (not contents or any(map(_is_library, type(value).__mro__))):
                self._opaque.append(value)
                is_inside = True
            for item in contents:
                self._search(item, depth + 1, is_inside)

    def _bind(self, function: FunctionType) -> list[tuple[CellType, object]]:
        """Give a function new cells for the copied objects; return them with those originals."""
        cells, pairs = list(function.__closure__ or ()), []
        for index, cell in enumerate(cells):
            with suppress(ValueError):  # the variable is not bound yet
                value = cell.cell_contents
                if id(value.__self__ if type(value) is MethodType else value) in self._found:
                    cells[index] = CellType()
                    pairs.append((cells[index], value))
        if pairs:
            bound = self._memo[id(function)] = FunctionType(
                function.__code__, function.__globals__, None, function.__defaults__, tuple(cells)
            )
            bound.__kwdefaults__, bound.__dict__ = function.__kwdefaults__, vars(function)
        return pairs


def _list_contents(value: object) -> list[object]:
    if isinstance(value, MethodType):
        return [value.__self__]
    if isinstance(value, partial):
        return [value.func, value.args, value.keywords]
    if isinstance(value, dict | list | tuple | set | deque):
        return [*(value.values() if isinstance(value, dict) else value)]
    slots = [getattr(value, name, None) for name in getattr(type(value), "__slots__", ())]
    return [*slots, *getattr(value, "__dict__", {}).values()]


def _is_library(cls: type) -> bool:
    """Return True for a class such as `Queue`, whose copy must not keep the original's locks."""
    package = cls.__module__.partition(".")[0]
    if package in sys.stdlib_module_names:
        return package not in _CONTAINERS
    return is_installed(package)


def is_installed(package: str) -> bool:
    """Return True for an imported third-party package that the user does not edit in place."""
    file = getattr(sys.modules.get(package), "__file__", None) or ""
    is_in_library = "site-packages" in file or "dist-packages" in file
    # In a worker process, `__main__` is a library's file, but still names the user's script.
    return is_in_library and package not in ("asgrad", "__main__")
