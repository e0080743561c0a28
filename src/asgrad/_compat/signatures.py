"""Deprecated signatures of methods and kernels, in calls and in users' subclasses."""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable, Mapping
from functools import wraps
from importlib import import_module
from typing import Any

from asgrad._compat.warn import warn_deprecated

_RUN_CONSTANTS = ("smoothness", "concurrency", "n_workers")
_OLD_PARAMETERS = f"parameters({', '.join(_RUN_CONSTANTS)})"
_OLD_KERNEL = ("parameters", "stepsizes", "step", "direction", "memory", "x", "x_new")


def accept_old_save(cls: Any) -> None:
    """Let `Comparison.save` accept its deprecated parameters ``config`` and ``said``."""

    def old(
        self: Any, path: Any, config: Any = None, said: Any = None, *, overwrite: bool = False
    ) -> Any:
        warn_deprecated("Comparison.save(path, config, said)", "save(path)")
        legacy = import_module("asgrad._compat.legacy.comparison")
        return legacy.save(self, path, config, said, overwrite)

    cls.save = _overloaded(cls.save, old)


def adapt_stepsize_rule(cls: Any) -> None:
    """Let `parameters` of the stepsize rule `cls` be called with its current or its old signature.

    The current one is ``parameters(run)``; the deprecated one takes three separate constants.
    """
    function = inspect.getattr_static(cls, "parameters")
    if not inspect.isfunction(function) or hasattr(function, "__deprecated_signature__"):
        return
    names = tuple(inspect.signature(function).parameters)[1:]
    if names == _RUN_CONSTANTS or (_binds(function, *range(4)) and not _binds(function, 0, 1)):
        warn_deprecated(f"{cls.__name__}.{_OLD_PARAMETERS}", "parameters(run)")

        def current(self: Any, run: Mapping[str, float]) -> Any:
            smoothness = run["smoothness"]
            if isinstance(run, dict) and not math.isfinite(smoothness):
                del run["smoothness"]  # traces store every constant that was read, but reject NaN
            return function(self, smoothness, int(run["concurrency"]), int(run["n_workers"]))

        cls.parameters = _overloaded(current, function)
    elif cls.__module__.startswith("asgrad."):

        def old(self: Any, smoothness: float, concurrency: int, n_workers: int) -> Any:
            warn_deprecated(f"{cls.__name__}.{_OLD_PARAMETERS}", "parameters(run)")
            values = smoothness, concurrency, n_workers
            return function(self, dict(zip(_RUN_CONSTANTS, values, strict=True)))

        cls.parameters = _overloaded(function, old)


def adapt_optimizer(cls: Any) -> None:
    """Wrap an optimizer class's kernel if it has the deprecated signature without `delay`."""
    kernel = vars(cls).get("kernel")
    function = getattr(kernel, "py_func", None)
    names = () if function is None else inspect.signature(function).parameters
    if len(names) == len(_OLD_KERNEL) and "delay" not in names:
        warn_deprecated(
            f"{cls.__name__}.kernel({', '.join(_OLD_KERNEL)})",
            "kernel(parameters, stepsizes, step, delay, direction, memory, x, x_new)",
        )
        cls.kernel = import_module("asgrad._compat.legacy.kernels").as_optimizer_kernel(kernel)


def _overloaded(current: Callable[..., Any], old: Callable[..., Any]) -> Callable[..., Any]:
    """Return `current`, extended to pass calls that fit only the signature of `old` to `old`.

    The compatibility tests read `old` from ``__deprecated_signature__``.
    """

    @wraps(current)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        is_old = not _binds(current, *args, **kwargs) and _binds(old, *args, **kwargs)
        return (old if is_old else current)(*args, **kwargs)

    vars(wrapper)["__deprecated_signature__"] = old
    return wrapper


def _binds(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> bool:
    """Return whether `function` accepts these arguments."""
    try:
        inspect.signature(function).bind(*args, **kwargs)
    except TypeError:
        return False
    return True
