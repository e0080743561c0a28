"""The key `fused`, which the stored configuration of every compiled network has."""

from __future__ import annotations

from typing import Any

from asgrad._base.migrations.configs import COMPILED_NETWORKS, list_values


def with_rounding(settings: dict[str, Any]) -> dict[str, Any]:
    """Return the settings of a new run with this processor's default for `fused`, if it applies."""
    if not _has_network(settings) or list_values(settings, "fused") != [None]:
        return settings
    from asgrad.kernels.target import has_fused_multiply_add  # importing Numba is slow

    return settings | {"fused": has_fused_multiply_add()}


def replaces_perceptron(file_values: dict[str, Any], settings: dict[str, Any]) -> bool:
    """Return True if an option replaces a file's compiled network, and voids its `fused`."""
    return _has_network(file_values) and not _has_network(settings)


def _has_network(settings: dict[str, Any]) -> bool:
    return any(name in COMPILED_NETWORKS for name in list_values(settings, "problem"))
