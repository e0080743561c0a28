# mypy: allow-untyped-defs
"""Random message loss."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from asgrad.errors import AsgradError, as_number, check_flag
from asgrad.kernels import inlined
from asgrad.kernels.vectors import set_zero
from asgrad.methods.parts.encoders.lossy_channel import LossyChannel, message_fails


@inlined
def _lose(parameters, g, worker, draw, key, memory, scratch):
    """Zero the gradient if the job's message is lost."""
    if message_fails(parameters, worker, draw, key):
        set_zero(g)


@dataclass(frozen=True)
class Drops(LossyChannel):
    """Message drops replace each gradient by zero with probability p, simulating packet loss.

    Independently for each job, C(g) is 0 or g, and E‖C(g) − g‖² = p ‖g‖². With error feedback, a
    lost gradient is added to the worker's next one, so it is delayed instead of lost.

    Examples
    --------
    A lost message gives a step of length 0. The next message that arrives makes up for it.

    >>> import asgrad as ag
    >>> encoder = ag.encoders.Drops(share=0.5, feedback=True)  # or "drops:share=0.5,feedback=true"
    >>> problem = ag.Problem(gradient=lambda x: [1.0], loss=sum, dim=1, n_workers=1)  # f(x) = x
    >>> trace = ag.simulate(("sync", encoder), "fixed", n_workers=1, steps=8)
    >>> x = ag.replay(trace, problem, 1.0).loss[:, 0]
    >>> (x[:-1] - x[1:]).tolist()  # the length of each step
    [1.0, 0.0, 0.0, 0.0, 4.0, 1.0, 0.0, 2.0]

    Parameters
    ----------
    share : float in [0, 1)
        Drop probability p.
    feedback : bool
        Resend lost gradients. Stores one model-sized residual per worker.

    References
    ----------
    Nadiradze et al.: Elastic consistency, arXiv 2001.05918, the system with dropped or late
    messages. Deviations: messages are dropped at random instead of by an adversary.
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
        """Return the kernel's parameters: the drop probability, and 0 for independent drops."""
        return np.array([self.share, 0.0])

    def contraction(self, dim: int) -> float:
        """Return the expected relative squared error, which equals the drop probability."""
        return self.share
