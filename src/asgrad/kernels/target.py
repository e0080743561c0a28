"""The processor for which Numba generates machine code."""

from __future__ import annotations

from numba.core.registry import cpu_target


def target_processor() -> tuple[str, list[str]]:
    """Return LLVM's name of the processor and its features, such as "+avx2"."""
    _, name, features = cpu_target.target_context.codegen().magic_tuple()
    return name, features.split(",")
