"""Base class of learning rate schedules."""

from __future__ import annotations

from abc import abstractmethod
from typing import ClassVar

import numpy as np
from numba import types

from asgrad._base.component import Component
from asgrad.kernels import HasKernel

SCHEDULE = types.float64(types.float64[::1], types.int64, types.float64, types.int64)
"""The signature of a schedule's kernel; see `Schedule`."""


class Schedule(HasKernel, Component):
    """Base class of learning rate schedules, γ_s = γ · factor(s), independent of the delay.

    γ_s replaces γ in the stepsize rule, the correction and the optimizer. It does not affect the
    stepsize of local steps.

    kernel(parameters, step, seconds, gradients) returns the factor, given the step index s, the
    step's timestamp, and the number of gradients used by earlier steps.

    Examples
    --------
    This schedule is γ_s = γ/(s + 1).

    >>> import asgrad as ag
    >>> class Harmonic(ag.schedules.Schedule):
    ...     def parameters(self):
    ...         return []
    ...
    ...     @staticmethod
    ...     def kernel(parameters, step, seconds, gradients):
    ...         return 1 / (step + 1)
    >>> problem = ag.Problem(gradient=lambda x: [1.0], loss=sum, dim=1, n_workers=1)  # f(x) = x
    >>> trace = ag.simulate(("sync", Harmonic()), "fixed", n_workers=1, steps=4)
    >>> x = ag.replay(trace, problem, 1.0).loss[:, 0]
    >>> (x[:-1] - x[1:]).round(3).tolist()  # the length of each step
    [1.0, 0.5, 0.333, 0.25]
    """

    name: ClassVar[str] = ""
    reference: ClassVar[str] = ""

    @abstractmethod
    def parameters(self) -> np.ndarray:
        """Return the schedule's settings as the float64 array that its kernel receives."""
