# mypy: allow-untyped-defs
"""FedAsync's mixing of the server's and the worker's models."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from asgrad._base.defaults import (
    DefaultFloat,
    HasDefaults,
    track_defaults,
)
from asgrad.errors import check_positive
from asgrad.kernels import inlined
from asgrad.kernels.vectors import flattened
from asgrad.methods.parts.corrections.base import Correction


@inlined
def _mix(parameters, g, x_read, x_now, delay, stepsizes, worker, memory):
    """Set g = η g + (x_now − x_read), so that the step moves toward the worker's local model."""
    flat_g, flat_read, flat_now = flattened(g), flattened(x_read), flattened(x_now)
    for i in range(flat_g.size):
        flat_g[i] = parameters[0] * flat_g[i] + (flat_now[i] - flat_read[i])


@track_defaults("local_stepsize")
@dataclass(frozen=True)
class Mixing(Correction, HasDefaults):
    """Model mixing (FedAsync) moves the server's model toward the worker's updated model.

    The correction g ← η g + (x_now − x_read) turns a step into x ← (1 − α) x + α x_worker, where
    x_worker = x_read − η g. The run's stepsize γ is the mixing weight α, in (0, 1]. With
    `stepsizes.Polynomial` or `stepsizes.Hinge`, the weight becomes FedAsync's α s(τ).

    A stale worker model pulls the server back toward an older model, so omit this correction for
    plain asynchronous SGD.

    Examples
    --------
    Two workers start at x = 1 and both deliver the model 0. Each arrival moves the server's model
    halfway there.

    >>> import asgrad as ag
    >>> correction = ag.corrections.Mixing(local_stepsize=1)  # or "mixing:local_stepsize=1"
    >>> problem = ag.Problem(gradient=lambda x: x, loss=lambda x: x @ x / 2, x0=[1.0], n_workers=2)
    >>> trace = ag.simulate(("pure", correction), "fixed", n_workers=2, steps=2)
    >>> ag.replay(trace, problem, 0.5).models[:, 0].tolist()
    [0.25]

    Parameters
    ----------
    local_stepsize : float > 0
        The worker's stepsize η.

    References
    ----------
    Xie, Koyejo, Gupta, arXiv 1903.03934, Algorithm 1. Deviations: none for one local step, where
    the gradient of the local regularizer (ρ/2) ‖x − x_read‖² is 0.
    """

    local_stepsize: float = DefaultFloat(0.1)

    name: ClassVar[str] = "mixing"
    reference: ClassVar[str] = "FedAsync, arXiv 1903.03934"
    kernel: ClassVar = _mix
    largest_stepsize: ClassVar[float] = 1.0

    def __post_init__(self) -> None:
        check_positive("Mixing", "local_stepsize", self.local_stepsize)

    def parameters(self) -> np.ndarray:
        """Return the worker's stepsize η as the kernel's parameter array."""
        return np.array([self.local_stepsize])
