"""The operations of the replay loop on blocks, which are arrays or PyTorch tensors.

A block has shape (dim, n_lanes), and a tensor always has one lane. Scalars stay in NumPy arrays.
Compiled code and arrays take the kernels of `vectors`. This module does not import PyTorch.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from numpy import ndarray

from asgrad.kernels import vectors
from asgrad.kernels.python_calls import compiled_as


def tensor_form_of(kernel: Any) -> Callable[[Callable], Any]:
    """Return a decorator for the form of `kernel` that runs if the first argument is a tensor."""

    def combine(on_tensors: Callable) -> Any:
        def call(first: Any, *others: Any) -> Any:
            return (kernel if isinstance(first, ndarray) else on_tensors)(first, *others)

        return compiled_as(getattr(kernel, "compiled", kernel))(call)

    return combine


@tensor_form_of(vectors.add_scaled)
def add_scaled(out: Any, scale: ndarray, v: Any) -> None:
    """Add `scale` times `v` to `out`."""
    out.add_(v, alpha=scale.item(0))


@tensor_form_of(vectors.scale_columns)
def scale_columns(out: Any, scale: ndarray) -> None:
    """Multiply `out` by `scale`."""
    if (factor := scale.item(0)) != 1:
        out.mul_(factor)


@tensor_form_of(vectors.set_zero)
def set_zero(out: Any) -> None:
    """Set all elements of `out` to zero."""
    out.zero_()


@tensor_form_of(vectors.copy_columns)
def copy_columns(out: Any, first: int, x: Any) -> None:
    """Copy `x` to `out`, which may be the same memory."""
    if out.data_ptr() != x.data_ptr():
        out.copy_(x)
