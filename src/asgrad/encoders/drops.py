"""Messages that are lost on their way, or come late."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from asgrad.encoders.lossy import LossyChannel, message_fails
from asgrad.errors import AsgradError, as_number, check_flag
from asgrad.kernels import inlined
from asgrad.kernels.vectors import set_zero


@inlined
def _lose(parameters, g, worker, draw, key, memory, scratch):
    """Clear the gradient of a job whose message is lost."""
    if message_fails(parameters, worker, draw, key):
        set_zero(g)


@dataclass(frozen=True)
class Drops(LossyChannel):
    """A message is lost with probability p: what arrives then is no gradient, but 0.

    Each job by itself: C(g) = 0 or g, E‖C(g) − g‖² = p ‖g‖². With feedback what was lost is sent
    again with the worker's next gradient: messages are late, not lost.

    Parameters
    ----------
    share : float in [0, 1)
        p.
    feedback : bool
        Send it again, at the price of a block of the model's size a worker.

    References
    ----------
    Nadiradze et al.: Elastic consistency, arXiv 2001.05918: the system with message drops, or late
    messages. Deviations: chance, not an adversary, chooses which.
    """

    share: float = 0.1
    feedback: bool = False

    name: ClassVar[str] = "drops"
    reference: ClassVar[str] = "arXiv 2001.05918"
    kernel: ClassVar = _lose

    def __post_init__(self) -> None:
        check_flag("Drops", "feedback", self.feedback)
        share = as_number("Drops", "share", self.share)
        if not 0 <= share < 1:
            raise AsgradError(f"Drops: share must be in [0, 1), got {share:g}.")
        object.__setattr__(self, "share", share)

    def parameters(self) -> np.ndarray:
        """Return p, for each message by itself."""
        return np.array([self.share, 0.0])

    def contraction(self, dim: int) -> float:
        """Return p."""
        return self.share
