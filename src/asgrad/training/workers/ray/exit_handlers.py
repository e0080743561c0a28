"""Dropping the exit handlers of a worker's copy of a module, which act on the driver's files."""

from __future__ import annotations

import atexit
import sys
import weakref
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from tempfile import TemporaryDirectory
from typing import Any

from asgrad.training.workers.ray.user_modules import get_variables


@contextmanager
def without_exit_handlers(user_modules: Iterable[str]) -> Iterator[None]:
    """Ignore the handlers that the block registers, except while it imports a library."""
    register, known, is_open = atexit.register, {*sys.modules, *user_modules}, True
    finalizers = vars(weakref.finalize).get("_registry", {})
    weakref.finalize(int, int).detach()  # the first one registers the handler that runs them all
    earlier = set(finalizers)

    def register_for_library(handler: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        new = (get_variables(sys.modules.get(name)) for name in {*sys.modules} - known)
        is_library = any(getattr(each.get("__spec__"), "_initializing", False) for each in new)
        # After `from atexit import register`, a run may call this function.
        return register(handler, *args, **kwargs) if is_library or not is_open else handler

    vars(atexit)["register"] = register_for_library
    try:
        yield
    finally:
        vars(atexit)["register"], is_open = register, False
        for finalizer in set(finalizers) - earlier:  # a temporary folder is this process's own
            finalizer.atexit &= isinstance((finalizer.peek() or [None])[0], TemporaryDirectory)
