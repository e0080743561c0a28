"""Real numbers in a method's state, which is made of integers: their bits stand there."""

from __future__ import annotations

import numpy as np

from asgrad.kernels import inlined


@inlined
def get_float(state, place):
    """Return the float64 number that stands at a place >= 0."""
    return np.int64(state[place]).view(np.float64)


@inlined
def set_float(state, place, number):
    """Put a float64 number at a place >= 0."""
    state[place] = np.float64(number).view(np.int64)
