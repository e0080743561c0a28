# mypy: allow-untyped-defs
"""The signature of an optimizer's kernel in release cab5d88, which had no `delay`."""

from __future__ import annotations

import inspect
from typing import Any

import numba

from asgrad._compat.warn import warn_deprecated

_OLD_KERNEL = ("parameters", "stepsizes", "step", "direction", "memory", "x", "x_new")


def adapt_kernel(cls: Any) -> None:
    """Wrap an optimizer class's kernel if it has the deprecated signature without `delay`."""
    kernel: Any = vars(cls).get("kernel")
    function = getattr(kernel, "py_func", None)
    names = () if function is None else inspect.signature(function).parameters
    if len(names) == len(_OLD_KERNEL) and "delay" not in names:
        warn_deprecated(
            f"{cls.__name__}.kernel({', '.join(_OLD_KERNEL)})",
            "kernel(parameters, stepsizes, step, delay, direction, memory, x, x_new)",
        )

        # Plain Numba, because this allocates an array. It also closes over a user's kernel, so it
        # must not be cached with asgrad's sources.
        @numba.njit(nogil=True, error_model="numpy")
        def update(parameters, stepsizes, step, delay, direction, memory, x, x_new):
            # Kernels with this signature were allowed to modify the direction.
            kernel(parameters, stepsizes, step, direction.copy(), memory, x, x_new)

        cls.kernel = update
