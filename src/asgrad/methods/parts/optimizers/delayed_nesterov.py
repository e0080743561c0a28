# mypy: allow-untyped-defs
"""Delayed Nesterov momentum, which is updated every N steps."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from asgrad._base.defaults import DefaultFloat, DefaultInt, HasDefaults, track_defaults
from asgrad.errors import AsgradError, check_decay, check_fraction, check_integer
from asgrad.kernels import inlined
from asgrad.kernels.vectors import flattened
from asgrad.methods.parts.optimizers.base import Optimizer


@inlined
def _delayed_nesterov(parameters, stepsizes, step, delay, direction, memory, x, x_new):
    """Take one step of `DelayedNesterov`, updating the momentum only if this is an N-th step."""
    momentum, every, share = parameters[0], parameters[1], parameters[2]
    updates_momentum = (step + 1) % int(every) == 0
    if updates_momentum:
        share = 1.0 - share * every + share
    size, tile = x.size, stepsizes.size
    d, m, total = flattened(direction), flattened(memory[0]), flattened(memory[1])
    old, new = flattened(x), flattened(x_new)
    for start in range(0, size, tile):
        for i in range(start, min(start + tile, size)):
            total[i] += d[i]
            if updates_momentum:
                m[i] = momentum * m[i] + total[i] / every
                total[i] = 0
            new[i] = old[i] - stepsizes[i - start] * (share * momentum * m[i] + d[i] / every)


@track_defaults("momentum", "every")
@dataclass(frozen=True)
class DelayedNesterov(Optimizer, HasDefaults):
    """Delayed Nesterov updates the momentum only every N steps, using their mean direction.

    Each step sets Δ ← Δ + d. Every N-th step sets m ← β m + Δ/N, x ← x − γ ((1 − cN + c) β m + d/N)
    and Δ ← 0. The other steps set x ← x − γ (c β m + d/N).

    N arrivals thus move the model like one synchronous round of N workers, whereas ordinary
    momentum would be applied N times. With N = 1 it equals `Nesterov`.

    Examples
    --------
    Each step has the term d/N = 0.5. Every second one adds 0.9 m, with m = 1 and then 1.9.

    >>> import asgrad as ag
    >>> optimizer = ag.optimizers.DelayedNesterov(every=2)  # or "delayed-nesterov:every=2"
    >>> problem = ag.Problem(gradient=lambda x: [1.0], loss=sum, dim=1, n_workers=1)  # f(x) = x
    >>> trace = ag.simulate(("sync", optimizer), "fixed", n_workers=1, steps=4)
    >>> x = ag.replay(trace, problem, 1.0).loss[:, 0]
    >>> (x[:-1] - x[1:]).round(3).tolist()  # the length of each step
    [0.5, 1.4, 0.5, 2.21]

    Parameters
    ----------
    momentum : float in [0, 1)
        Momentum coefficient β.
    every : int in [1, 2^53]
        Steps between momentum updates, N. If it is omitted, `compare` uses the number of workers.
    share : float in [0, 1/N]
        Fraction c of the momentum applied in each intermediate step.

    References
    ----------
    Liu et al.: Asynchronous Local-SGD Training for Language Modeling, arXiv 2401.09135. Deviations:
    none.
    """

    momentum: float = DefaultFloat(0.9)
    every: int = DefaultInt(4)
    share: float = 0.0

    name: ClassVar[str] = "delayed-nesterov"
    reference: ClassVar[str] = "arXiv 2401.09135"
    kernel: ClassVar = _delayed_nesterov

    def __post_init__(self) -> None:
        check_decay("DelayedNesterov", "momentum", self.momentum)
        check_integer("DelayedNesterov", "every", self.every, minimum=1, maximum=2**53)
        if check_fraction("DelayedNesterov", "share", self.share) > 1 / self.every:
            raise AsgradError(
                f"DelayedNesterov: share must be at most 1/every = {1 / self.every:g}, got "
                f"{self.share:g}."
            )

    def parameters(self) -> np.ndarray:
        """Return the kernel's parameters: `momentum`, `every` and `share`."""
        return np.array([self.momentum, self.every, self.share], np.float64)

    def n_blocks(self) -> int:
        """Return 2 model-sized vectors: the momentum, and the directions since its update."""
        return 2
