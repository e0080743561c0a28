# mypy: allow-untyped-defs
"""Adapters from the kernel signatures of release cab5d88 to the current ones.

They use plain `numba.njit`. Each one closes over a user's kernel, so it must not be cached beside
asgrad's sources, and the optimizer's adapter allocates an array.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import cache

import numba

from asgrad.kernels import inlined

_compile = numba.njit(nogil=True, error_model="numpy")


@cache
def as_correction_kernel(kernel: Callable) -> Callable:
    """Adapt ``kernel(parameters, g, x_read, x_now, worker, memory)`` of a transform."""
    transform = inlined(kernel) if inspect.isfunction(kernel) else kernel

    @_compile
    def correct(parameters, g, x_read, x_now, delay, stepsizes, worker, memory):
        transform(parameters, g, x_read, x_now, worker, memory)

    return correct


def as_optimizer_kernel(kernel: Callable) -> Callable:
    """Adapt ``kernel(parameters, stepsizes, step, direction, memory, x, x_new)``."""

    @_compile
    def update(parameters, stepsizes, step, delay, direction, memory, x, x_new):
        # Kernels with this signature were allowed to modify the direction.
        kernel(parameters, stepsizes, step, direction.copy(), memory, x, x_new)

    return update
