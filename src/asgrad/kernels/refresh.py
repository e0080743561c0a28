"""Recompilation of user-defined kernels whose global values or callees have changed.

Numba compiles the values of globals into a function. In a notebook, a user changes such a value or
redefines a helper, and expects the next run to use it. Every run therefore passes its kernels to
`refresh_kernels` before it compiles or calls them.
"""

from __future__ import annotations

import builtins
import dis
import inspect
import threading
import weakref
from collections.abc import Callable
from pathlib import Path
from typing import Any

from numba import types
from numba.core.caching import FunctionCache
from numba.core.compiler_lock import global_compiler_lock
from numba.core.registry import CPUDispatcher

from asgrad._base.subclasses import get_user_classes
from asgrad.errors import AsgradError, warn
from asgrad.kernels.cache import (
    OUTDATED,
    enable_cache,
    fingerprint,
    python_function,
    referenced_globals,
    referenced_values,
)
from asgrad.kernels.compiler import is_builtin
from asgrad.kernels.decorators import HelperKernel, Kernel

_LOCK = threading.Lock()
_FINGERPRINTS: weakref.WeakKeyDictionary[Any, str] = weakref.WeakKeyDictionary()
"""The fingerprint that each kernel with user code had at the start of its last run."""
_RETIRED: list[Any] = []
"""Discarded machine code. It is kept alive, because a run on another thread may still call it."""


def refresh_kernels(*kernels: Any, are_called: bool = True) -> None:
    """Discard the outdated machine code of user-defined `kernels` and of their callees.

    Plain Python functions and None are skipped. `are_called` is False if a run may not need them.
    """
    for kernel in kernels:
        for dispatcher in _find_user_code(kernel, {}):
            if not dispatcher.overloads:
                _check_names(dispatcher.py_func, is_called=are_called and dispatcher is kernel)
            _check_fixed_helpers(dispatcher.py_func)
            current = fingerprint(dispatcher.py_func)
            with _LOCK:
                # Code from before the first run is discarded too, since its values are unknown.
                if _FINGERPRINTS.get(dispatcher) != current:
                    _discard_code(dispatcher)
                    _FINGERPRINTS[dispatcher] = current


def enter_run(*components: object) -> None:
    """Prepare the user-defined `components` of a run."""
    for component in components:
        refresh_helpers(component)


def refresh_helpers(component: object) -> None:
    """Refresh the compiled helpers that the Python methods of a user's `component` call."""
    classes = get_user_classes(type(component))
    modules = {cls.__module__ for cls in classes}
    pending = [member for cls in classes for member in vars(cls).values()]
    seen = set()
    while pending:
        member = pending.pop()
        if not inspect.isfunction(member) or member in seen or member.__module__ not in modules:
            continue
        seen.add(member)
        values = list(referenced_globals(member))
        helpers = (value for value in values if isinstance(value, HelperKernel | Kernel))
        refresh_kernels(*(item for item in helpers if not is_builtin(item)), are_called=False)
        pending += [*values, getattr(member, "__wrapped__", None)]


def _check_names(function: Callable, *, is_called: bool) -> None:
    """Report the line of an undefined name, which Numba's own error omits.

    Numba removes dead branches, so a name that may be in one gives only a warning.
    """
    is_reached = is_called
    for step in dis.get_instructions(function):
        is_reached &= "_IF_" not in step.opname
        name = step.argval
        if step.opname != "LOAD_GLOBAL" or name in function.__globals__ or hasattr(builtins, name):
            continue
        file = Path(function.__code__.co_filename).name
        line = step.positions and step.positions.lineno
        text = f"{function.__qualname__}: name {name!r} is not defined ({file}, line {line})."
        if is_reached:
            raise AsgradError(text)
        warn(text)


def _check_fixed_helpers(function: Callable) -> None:
    """Warn of changed helpers that Numba compiles only once, such as those of `vectorize`."""
    for _, value in referenced_values(function):
        helper = python_function(value)
        if helper is None or is_builtin(helper) or isinstance(value, CPUDispatcher):
            continue
        current = fingerprint(helper)
        if (first := _FINGERPRINTS.setdefault(helper, current)) != current:
            setattr(helper, OUTDATED, first)  # so that no other process loads the callers' code
            warn(
                f"{helper.__name__}: a value that it uses has changed, but Numba keeps the old "
                "one; define it again, or decorate it with @inlined from asgrad.kernels."
            )


def _find_user_code(kernel: Any, visited: dict[Any, bool]) -> list[Any]:
    """Return `kernel` and its compiled callees, callees first, if they contain user code.

    A built-in kernel contains user code if it wraps a user's kernel, as a chain of encoders does.
    `visited` records that answer for each kernel.
    """
    if not isinstance(kernel, CPUDispatcher) or kernel in visited:
        return []
    visited[kernel] = not is_builtin(kernel.py_func)
    values = [value for _, value in referenced_values(kernel.py_func)]
    callees = [value for value in values if isinstance(value, CPUDispatcher)]
    result = [item for callee in callees for item in _find_user_code(callee, visited)]
    visited[kernel] |= any(visited[callee] for callee in callees)
    return [*result, kernel] if visited[kernel] else result


def _discard_code(kernel: Any) -> None:
    """Make `kernel` compile again on its next use."""
    _discard_specializations(kernel)
    if isinstance(kernel, Kernel):
        cached = kernel._dispatcher
        dispatchers = [kernel, cached]
    elif isinstance(kernel, HelperKernel):
        cached = kernel
        dispatchers = [kernel, kernel._bare]
    else:  # made by numba.njit, which may have fixed its signatures
        if isinstance(kernel._cache, FunctionCache):  # Numba's own notices only its file
            enable_cache(kernel)
        if kernel.overloads:
            _RETIRED.append(dict(kernel.overloads))
            kernel.recompile()
        return
    enable_cache(cached)  # a cache stamps its entries with the fingerprint of its first use
    for dispatcher in dispatchers:
        dispatcher._compiler._failed_cache.clear()
        if dispatcher.overloads:
            with global_compiler_lock:
                _RETIRED.append(dict(dispatcher.overloads))
                dispatcher._reset_overloads()


def _discard_specializations(kernel: Any) -> None:
    """Discard the versions of its helpers to which `kernel` passes a user's kernel."""
    for _, value in referenced_values(kernel.py_func):
        helper = getattr(value, "compiled", value) if inspect.isfunction(value) else value
        if not isinstance(helper, HelperKernel):
            continue
        with global_compiler_lock:
            for arguments in list(helper._bare.overloads):
                passed = (
                    kind.dispatcher for kind in arguments if isinstance(kind, types.Dispatcher)
                )
                if any(dispatcher in _FINGERPRINTS for dispatcher in passed):
                    _RETIRED.append(helper._bare.overloads.pop(arguments))
