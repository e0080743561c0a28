"""The signature of `Stepsize.parameters` in release cab5d88, in calls and in users' subclasses."""

from __future__ import annotations

import inspect
import math
from collections.abc import Mapping
from typing import Any

from asgrad._compat.parameters import accepts, deprecated_signature
from asgrad._compat.warn import warn_deprecated

_RUN_CONSTANTS = ("smoothness", "concurrency", "n_workers")
_OLD_PARAMETERS = f"parameters({', '.join(_RUN_CONSTANTS)})"


def adapt_parameters(cls: Any) -> None:
    """Let `parameters` of the stepsize rule `cls` be called with its current or its old signature.

    The current one is ``parameters(run)``; the deprecated one takes three separate constants.
    """
    function = inspect.getattr_static(cls, "parameters")
    if not inspect.isfunction(function) or hasattr(function, "__deprecated_signature__"):
        return
    names = tuple(inspect.signature(function).parameters)[1:]
    if names == _RUN_CONSTANTS or (accepts(function, *range(4)) and not accepts(function, 0, 1)):
        warn_deprecated(f"{cls.__name__}.{_OLD_PARAMETERS}", "parameters(run)")

        def current(self: Any, run: Mapping[str, float]) -> Any:
            smoothness = run["smoothness"]
            if isinstance(run, dict) and not math.isfinite(smoothness):
                del run["smoothness"]  # traces store every constant that was read, but reject NaN
            return function(self, smoothness, int(run["concurrency"]), int(run["n_workers"]))

        cls.parameters = deprecated_signature(function)(current)
    elif cls.__module__.startswith("asgrad."):

        def old(self: Any, smoothness: float, concurrency: int, n_workers: int) -> Any:
            warn_deprecated(f"{cls.__name__}.{_OLD_PARAMETERS}", "parameters(run)")
            values = smoothness, concurrency, n_workers
            return function(self, dict(zip(_RUN_CONSTANTS, values, strict=True)))

        cls.parameters = deprecated_signature(old)(function)
