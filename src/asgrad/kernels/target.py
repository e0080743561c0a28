"""The processor for which Numba generates machine code."""

from __future__ import annotations

from numba.core.registry import cpu_target


def target_processor() -> tuple[str, list[str]]:
    """Return LLVM's name of the processor and its features, such as "+avx2"."""
    _, name, features = cpu_target.target_context.codegen().magic_tuple()
    return name, features.split(",")


def has_fused_multiply_add() -> bool:
    """Return True if a fused multiply-add is one instruction, rather than a slow library call."""
    triple = cpu_target.target_context.codegen().magic_tuple()[0]
    # All other architectures that Numba supports have it.
    return not triple.startswith("x86") or not {"+fma", "+fma4"}.isdisjoint(target_processor()[1])
