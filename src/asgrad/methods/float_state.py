# mypy: allow-untyped-defs
"""Accessors for float64 values stored bitwise in a method's int64 state."""

from __future__ import annotations

import numpy as np

from asgrad.kernels import inlined


@inlined
def get_float(state, index):
    """Return the float64 value stored in state[index], for index >= 0."""
    return np.int64(state[index]).view(np.float64)


@inlined
def set_float(state, index, value):
    """Store the float64 `value` in state[index], for index >= 0."""
    state[index] = np.float64(value).view(np.int64)
