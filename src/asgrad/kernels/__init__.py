"""Numba compilation and the compiled primitives that the rest of asgrad builds on."""

from asgrad.kernels.compiler import is_ours
from asgrad.kernels.decorators import (
    Bound,
    BoundType,
    HasKernel,
    Kernel,
    called,
    check_own,
    compiled,
    entry_point,
    inlined,
    is_compiled,
    make_ready,
    piece,
)

__all__ = [
    "Bound",
    "BoundType",
    "HasKernel",
    "Kernel",
    "called",
    "check_own",
    "compiled",
    "entry_point",
    "inlined",
    "is_compiled",
    "is_ours",
    "make_ready",
    "piece",
]
