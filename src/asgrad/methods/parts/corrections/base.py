"""Base class of corrections, which transform a gradient on the server."""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Sequence
from typing import Any, ClassVar

import numpy as np
from numba import types

from asgrad._base.component import Component
from asgrad.kernels import HasKernel


def correction_type(f: Any) -> Any:
    """Return the signature of a correction's kernel for Numba float type `f`."""
    block, lanes = types.Array(f, 2, "C"), types.Array(f, 1, "C")
    job, memory = (types.int64, lanes, types.int64), types.Array(f, 3, "C")
    return types.void(types.float64[::1], block, block, block, *job, memory)


class Correction(HasKernel, Component):
    """Base class of server-side gradient transforms, such as delay compensation.

    kernel(parameters, g, x_read, x_now, delay, stepsizes, worker, memory) transforms a gradient in
    place when a step first uses it:

    - parameters: float64 array returned by `parameters`.
    - g: the gradient, shape (dim, n_lanes).
    - x_read, x_now: the model that the job read and the current model. Read-only.
    - delay: number of steps between these two models.
    - stepsizes: stepsizes[lane] is γ for that lane.
    - worker: index of the worker that computed the gradient.
    - memory: the correction's state, shape (n_blocks, dim, n_lanes). Saved in checkpoints.

    Gradients are passed in the order in which the step uses them. A user-defined kernel is rejected
    if it writes to a read-only array or is not deterministic.

    Examples
    --------
    This correction extrapolates a stale gradient with a known curvature. On f(x) = x²/2 it is
    exact, so each step halves x despite the delays.

    >>> import asgrad as ag
    >>> class Extrapolation(ag.corrections.Correction):
    ...     def parameters(self):
    ...         return [1.0]  # the curvature
    ...
    ...     @staticmethod
    ...     def kernel(parameters, g, x_read, x_now, delay, stepsizes, worker, memory):
    ...         for i in range(g.shape[0]):
    ...             for lane in range(g.shape[1]):
    ...                 g[i, lane] += parameters[0] * (x_now[i, lane] - x_read[i, lane])
    >>> problem = ag.Problem(gradient=lambda x: x, loss=lambda x: x @ x / 2, x0=[1.0], n_workers=3)
    >>> trace = ag.simulate(("pure", Extrapolation()), "fixed", n_workers=3, steps=3)
    >>> ag.replay(trace, problem, 0.5).models[:, 0].tolist()
    [0.125]
    """

    name: ClassVar[str] = ""
    reference: ClassVar[str] = ""
    largest_stepsize: ClassVar[float] = math.inf
    """The largest stepsize γ for which the correction is meaningful."""

    @abstractmethod
    def parameters(self) -> np.ndarray:
        """Return the correction's settings as the float64 array that its kernel receives."""

    def parameters_for(self, n_workers: int, sample_counts: Sequence[int]) -> np.ndarray:
        """Return the kernel's array; override this if it depends on the workers.

        Parameters
        ----------
        n_workers : int
            Number of workers.
        sample_counts : sequence of int
            Number of training samples of each worker; empty if the problem does not report them.
        """
        return self.parameters()

    def n_blocks(self, n_workers: int) -> int:
        """Return the number of model-sized state vectors for a run with `n_workers` workers."""
        return 0
