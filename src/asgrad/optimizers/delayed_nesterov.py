"""Nesterov's momentum that moves only now and then."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from asgrad.errors import AsgradError, check_decay, check_fraction, check_integer
from asgrad.kernels import inlined
from asgrad.kernels.vectors import flattened
from asgrad.optimizers.base import Optimizer


@inlined
def _delayed_nesterov(parameters, stepsizes, step, delay, direction, memory, x, x_new):
    """Δ += d; every N-th time m ← β m + Δ/N and Δ ← 0; x − γ (a share of β m + d/N)."""
    momentum, every, share = parameters[0], parameters[1], parameters[2]
    moves = (step + 1) % int(every) == 0
    if moves:
        share = 1.0 - share * every + share
    size, run = x.size, stepsizes.size
    d, m, total = flattened(direction), flattened(memory[0]), flattened(memory[1])
    old, new = flattened(x), flattened(x_new)
    for start in range(0, size, run):
        for i in range(start, min(start + run, size)):
            total[i] += d[i]
            if moves:
                m[i] = momentum * m[i] + total[i] / every
                total[i] = 0
            new[i] = old[i] - stepsizes[i - start] * (share * momentum * m[i] + d[i] / every)


@dataclass(frozen=True)
class DelayedNesterov(Optimizer):
    """Steps x ← x − γ d/N, and every N-th of them one of Nesterov's momentum, with their mean.

    Δ ← Δ + d. At every N-th step m ← β m + Δ/N, x ← x − γ ((1 − cN + c) β m + d/N), Δ ← 0; at the
    others x ← x − γ (c β m + d/N). So N arrivals move the model as one round of N workers would,
    where momentum in every step would be applied N times. With N = 1 it is `Nesterov`.

    Parameters
    ----------
    momentum : float in [0, 1)
        β.
    every : int >= 1
        N, best the number of workers.
    share : float in [0, 1/N]
        c, of the momentum that each step in between takes.

    References
    ----------
    Liu et al.: Asynchronous Local-SGD Training for Language Modeling, arXiv 2401.09135. Deviations:
    none.
    """

    momentum: float = 0.9
    every: int = 4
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
        """Return β, N and c."""
        return np.array([self.momentum, self.every, self.share], np.float64)

    def n_blocks(self) -> int:
        """Return 2: m and Δ."""
        return 2
