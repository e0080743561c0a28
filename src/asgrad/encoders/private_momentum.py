"""Momentum that each worker has for itself."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from asgrad.encoders.base import Encoder
from asgrad.errors import check_decay
from asgrad.kernels.vectors import flattened


@dataclass(frozen=True)
class PrivateMomentum(Encoder):
    """m_i ← β m_i + g, and m_i is what worker i delivers, m_i = 0 at first.

    As threads that share a model have it, which no server could do for them; it works on all other
    workers, too. With one worker it is the heavy ball. A gradient moves it once, however often it
    has to try to enter a shared model, and not at all if it is dropped there in the end.

    Parameters
    ----------
    momentum : float in [0, 1)
        β.

    References
    ----------
    Kungurtsev, Egan, Chatterjee, Alistarh, arXiv 1905.11845. Deviations: none.
    """

    momentum: float = 0.9

    name: ClassVar[str] = "private-momentum"
    reference: ClassVar[str] = "arXiv 1905.11845"
    prepares: ClassVar[bool] = True

    def __post_init__(self) -> None:
        check_decay("PrivateMomentum", "momentum", self.momentum)

    def parameters(self) -> np.ndarray:
        """Return β."""
        return np.array([self.momentum])

    @property
    def reach(self) -> float:
        """Return 1 + β + β² + …."""
        return 1.0 / (1.0 - self.momentum)

    def n_blocks(self) -> int:
        """Return 1: the momentum."""
        return 1

    @staticmethod
    def kernel(parameters, g, worker, draw, key, memory, scratch):
        """m ← β m + g."""
        momentum, m, flat = parameters[0], flattened(memory[0]), flattened(g)
        for i in range(m.size):
            m[i] = momentum * m[i] + flat[i]
            flat[i] = m[i]
