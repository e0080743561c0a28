"""Numba compilation and the compiled primitives that the rest of asgrad builds on."""

from asgrad.kernels.compiler import is_builtin
from asgrad.kernels.decorators import (
    KernelPointer,
    KernelPointerType,
    HasKernel,
    Kernel,
    noinline,
    check_user_kernels,
    compiled,
    entry_point,
    inlined,
    is_compiled,
    precompile,
    jitable,
)

__all__ = [
    "KernelPointer",
    "KernelPointerType",
    "HasKernel",
    "Kernel",
    "noinline",
    "check_user_kernels",
    "compiled",
    "entry_point",
    "inlined",
    "is_compiled",
    "is_builtin",
    "precompile",
    "jitable",
]
