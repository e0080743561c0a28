"""`add_up_gradients` for callers in Python, which take all steps of a job in one compiled call."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, partial
from typing import Any

import numpy as np
from numba import from_dtype, types
from numba.extending import is_jitted

from asgrad.kernels import KernelPointer, KernelPointerType, compiled, entry_point, is_builtin
from asgrad.kernels.struct_ref import struct_ref_type
from asgrad.methods.parts.work.base import add_up_gradients
from asgrad.problems.base import CompiledProblem, Packed, Problem
from asgrad.problems.kernel_signatures import gradient_type


def bind_job(problem: Problem, packed: Packed) -> Callable[..., None]:
    """Return `add_up_gradients` for the problem's data `packed`, without its first two arguments.

    It is compiled if the gradient is a built-in kernel, and then needs a contiguous `out`.
    """
    gradient, dtype = problem._kernels_for(packed).gradient, packed.values.dtype
    is_suited = isinstance(problem, CompiledProblem) and is_jitted(gradient)
    if not (is_suited and is_builtin(gradient) and all(a.flags.c_contiguous for a in packed)):
        return partial(add_up_gradients, gradient, packed)
    pointer = KernelPointer(gradient, gradient_type(from_dtype(dtype)))
    kernel = _compile(dtype.name)

    def compute(x: np.ndarray, *arguments: Any) -> None:
        kernel(pointer, packed, np.ascontiguousarray(x, dtype), *arguments)

    return compute


@cache
def _compile(dtype: str) -> Callable[..., None]:
    f, integer = from_dtype(np.dtype(dtype)), types.int64
    data = Packed(np.zeros(1, dtype), np.zeros(1, np.int32), np.zeros(1, np.int64))
    buffers = types.Tuple([f[:, :, ::1], f[::1], integer[::1], integer[:, ::1]])
    signature = types.void(
        KernelPointerType(gradient_type(f)), struct_ref_type(data), f[:, ::1],
        types.UniTuple(integer, 5), types.float64[::1], integer, f[:, ::1], buffers,
    )  # fmt: skip
    return entry_point(compiled(signature)(add_up_gradients))
