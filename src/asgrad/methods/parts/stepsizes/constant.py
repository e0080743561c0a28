# mypy: allow-untyped-defs
"""The constant stepsize rule."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from asgrad.kernels import compiled
from asgrad.methods.parts.stepsizes.base import FACTOR, Stepsize


@compiled(FACTOR)
def _factor(parameters, stepsize, delay):
    """Return the stepsize multiplier 1, whatever the delay."""
    return 1.0


@dataclass(frozen=True)
class Constant(Stepsize):
    """The constant stepsize γ_t = γ ignores the delay.

    Examples
    --------
    Every delay gets the same stepsize.

    >>> import asgrad as ag
    >>> rule = ag.stepsizes.Constant()  # or "constant"
    >>> problem = ag.Problem(gradient=lambda x: [1.0], loss=sum, dim=1, n_workers=1)  # f(x) = x
    >>> trace = ag.Trace.from_delays([0, 1, 2, 3])
    >>> x = ag.replay(trace, problem, 1.0, recipe=rule).loss[:, 0]
    >>> (x[:-1] - x[1:]).tolist()  # the length of each step
    [1.0, 1.0, 1.0, 1.0]
    """

    name: ClassVar[str] = "constant"
    reference: ClassVar[str] = "textbook rule"
    kernel: ClassVar = _factor

    def parameters(self, run: Mapping[str, float]) -> np.ndarray:
        """Return a placeholder array; the kernel has no parameters."""
        return np.zeros(1)
