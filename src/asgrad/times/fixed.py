# mypy: allow-untyped-defs
"""Deterministic worker times."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from asgrad.kernels import compiled
from asgrad.times.base import SECONDS, Scale, ScaledTimes, expand_scale


@compiled(SECONDS)
def _seconds(scales, shape, key, worker, draw, start):
    """Return the constant duration s_i."""
    return scales[worker]


@dataclass(frozen=True, repr=False)
class Fixed(ScaledTimes):
    """Every job of worker i takes exactly s_i seconds (default: 1).

    Parameters
    ----------
    scale : float, sequence of float, "linear" or "sqrt"
        s_i in seconds, >= 0. Infinity means that the worker never responds.
    """

    scale: Scale = 1.0

    name: ClassVar[str] = "fixed"
    kernel: ClassVar = _seconds

    def scales(self, n_workers: int) -> np.ndarray:
        """Return s_i for every worker, float64 of shape (n_workers,)."""
        return expand_scale(type(self).__name__, "scale", self.scale, n_workers, infinite=True)


@dataclass(frozen=True, repr=False)
class Linear(Fixed):
    """Worker i = 1, ..., n takes s_i = i seconds per job.

    Parameters
    ----------
    scale : float, sequence of float, "linear" or "sqrt"
        s_i in seconds, as in `Fixed`; by default "linear".
    """

    scale: Scale = "linear"

    name: ClassVar[str] = "linear"


@dataclass(frozen=True, repr=False)
class Sqrt(Fixed):
    """Worker i = 1, ..., n takes s_i = √i seconds per job.

    Parameters
    ----------
    scale : float, sequence of float, "linear" or "sqrt"
        s_i in seconds, as in `Fixed`; by default "sqrt".
    """

    scale: Scale = "sqrt"

    name: ClassVar[str] = "sqrt"
