# mypy: allow-untyped-defs
"""Adapters from the kernel signatures of release cab5d88 to the current ones.

They use plain `numba.njit`. Each one closes over a user's kernel, so it must not be cached with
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
    """Wrap the kernel of a deprecated `Transform` in the signature of a `Correction` kernel."""
    transform = inlined(kernel) if inspect.isfunction(kernel) else kernel

    @_compile
    def correct(parameters, g, x_read, x_now, delay, stepsizes, worker, memory):
        transform(parameters, g, x_read, x_now, worker, memory)

    return correct


def as_optimizer_kernel(kernel: Callable) -> Callable:
    """Wrap an optimizer kernel that has no `delay` parameter in the current signature."""

    @_compile
    def update(parameters, stepsizes, step, delay, direction, memory, x, x_new):
        # Kernels with this signature were allowed to modify the direction.
        kernel(parameters, stepsizes, step, direction.copy(), memory, x, x_new)

    return update
