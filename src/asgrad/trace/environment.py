"""The properties of a machine on which the last bits of a run's results depend."""

from __future__ import annotations

import platform
import sys
from contextlib import suppress
from functools import cache
from importlib import metadata

from asgrad._base.version import VERSION

_VECTOR_FEATURES = ("avx", "avx2", "avx512f", "fma", "neon", "sve")


@cache  # a lookup reads files and takes about a millisecond
def current_versions() -> dict[str, str]:
    """Return the versions of asgrad, Numba and NumPy."""
    return {"asgrad": VERSION} | {name: metadata.version(name) for name in ("numba", "numpy")}


def current_environment() -> dict[str, str]:
    """Return the processor and its vector instructions, and PyTorch's version if it is in use."""
    environment = dict(_processor())
    with suppress(KeyError, AttributeError):  # PyTorch is not imported, or only partly
        torch = sys.modules["torch"]
        environment["torch"] = str(torch.__version__)
        environment["torch capability"] = str(torch.backends.cpu.get_cpu_capability())
    return environment


@cache
def _processor() -> dict[str, str]:
    """Return the processor for which Numba compiles, which NUMBA_CPU_NAME may override."""
    from asgrad.kernels.target import target_processor  # importing Numba is slow

    name, features = target_processor()
    enabled = [feature for feature in _VECTOR_FEATURES if f"+{feature}" in features]
    return {"processor": f"{platform.machine()} {name}", "capability": " ".join(enabled) or "none"}


def describe_changes(versions: dict[str, str], environment: dict[str, str]) -> str:
    """Describe how this process differs from the versions and environment in a trace header.

    Returns "" if nothing differs.
    """
    current = current_environment() | current_versions()
    return "; ".join(
        f"{name} {recorded!r} (here {current[name]!r})"
        for name, recorded in {**environment, **versions}.items()
        if current.get(name, recorded) != recorded
    )
