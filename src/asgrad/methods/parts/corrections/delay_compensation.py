# mypy: allow-untyped-defs
"""DC-ASGD: delay compensation by a first-order Taylor expansion of the gradient."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from asgrad._base.defaults import (
    DefaultFloat,
    HasDefaults,
    track_defaults,
)
from asgrad.errors import check_decay, check_positive
from asgrad.kernels import inlined
from asgrad.kernels.vectors import flattened
from asgrad.methods.parts.corrections.base import Correction

_EPSILON = 1e-7


@inlined
def _compensate(parameters, g, x_read, x_now, delay, stepsizes, worker, memory):
    """Set g += λ g⊙g⊙(x_now − x_read), with λ fixed or λ_0/√(mean square of g + ε)."""
    strength, decay = parameters[0], parameters[1]
    flat_g, flat_read, flat_now = flattened(g), flattened(x_read), flattened(x_now)
    if memory.shape[0] == 0:
        for i in range(flat_g.size):
            square = flat_g[i] * flat_g[i]
            flat_g[i] += strength * square * (flat_now[i] - flat_read[i])
        return
    mean = flattened(memory[0])
    for i in range(flat_g.size):
        square = flat_g[i] * flat_g[i]
        mean[i] = decay * mean[i] + (1.0 - decay) * square
        scale = strength / math.sqrt(mean[i] + _EPSILON)
        flat_g[i] += scale * square * (flat_now[i] - flat_read[i])


@track_defaults("strength")
@dataclass(frozen=True)
class DelayCompensation(Correction, HasDefaults):
    """Delay compensation (DC-ASGD) extrapolates a stale gradient to the current model.

    g ← g + λ g⊙g⊙(x_now − x_read). The term g⊙g estimates the diagonal of the Hessian if the loss
    is a log-likelihood near its optimum. For other losses, the correction may hurt.

    Without `decay`, λ is fixed (DC-ASGD-c). With `decay`, each coordinate uses λ_t =
    λ_0/√(MeanSquare(t) + 1e-7) (DC-ASGD-a), where MeanSquare(t) = m MeanSquare(t − 1) + (1 − m) g⊙g
    starts at 0 and is shared by all workers.

    Examples
    --------
    The second gradient, g = 1, arrives after the model has moved by −1. It is corrected to 1 − λ.

    >>> import asgrad as ag
    >>> correction = ag.corrections.DelayCompensation(0.25)  # or "delay-compensation:strength=0.25"
    >>> problem = ag.Problem(gradient=lambda x: [1.0], loss=sum, dim=1, n_workers=1)  # f(x) = x
    >>> trace = ag.Trace.from_delays([0, 1])
    >>> x = ag.replay(trace, problem, 1.0, recipe=correction).loss[:, 0]
    >>> (x[:-1] - x[1:]).tolist()  # the length of each step
    [1.0, 0.75]

    Parameters
    ----------
    strength : float >= 0
        λ, or λ_0 with `decay`. On CIFAR-10, the paper uses λ = 0.04, or λ_0 = 2 with m = 0.95.
    decay : float in [0, 1), optional
        Decay rate m of the mean square. Enables the adaptive λ and stores one model-sized block.

    References
    ----------
    Zheng et al., arXiv 1609.08326, Algorithm 2. Deviations: none. The paper does not cover steps
    with several gradients or a table; here each gradient is compensated once, in the first step
    that uses it.
    """

    strength: float = DefaultFloat(0.04)
    decay: float | None = None

    name: ClassVar[str] = "delay-compensation"
    reference: ClassVar[str] = "DC-ASGD, arXiv 1609.08326"
    kernel: ClassVar = _compensate

    def __post_init__(self) -> None:
        check_positive("DelayCompensation", "strength", self.strength, zero=True)
        if self.decay is not None:
            check_decay("DelayCompensation", "decay", self.decay)

    def parameters(self) -> np.ndarray:
        """Return the kernel's parameters: the `strength` λ and the `decay` rate (or 0)."""
        return np.array([self.strength, self.decay or 0.0])

    def n_blocks(self, n_workers: int) -> int:
        """Return the number of state vectors: 1 for the running mean of g² with `decay`, else 0."""
        return 0 if self.decay is None else 1
