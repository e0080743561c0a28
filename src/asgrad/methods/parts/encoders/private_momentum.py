# mypy: allow-untyped-defs
"""Worker-side momentum."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import ClassVar

import numpy as np

from asgrad._base.defaults import DefaultFloat, HasDefaults, track_defaults
from asgrad.errors import check_decay, check_flag
from asgrad.kernels.vectors import flattened
from asgrad.methods.parts.encoders.base import Encoder

_NESTEROV = -1.0  # follows β in the parameters, where a subclass may have put settings of its own


@track_defaults("momentum")
@dataclass(frozen=True)
class PrivateMomentum(Encoder, HasDefaults):
    """Private momentum keeps a momentum buffer on each worker and sends it instead of g.

    Worker i sets m_i ← β m_i + g and delivers m_i, starting from m_i = 0. The scheme comes from
    shared-memory training, which has no server to hold momentum, but works with every backend. With
    one worker it equals heavy-ball momentum.

    In shared memory, a gradient updates m_i once, however many attempts its write takes, and not at
    all if it is finally dropped.

    Examples
    --------
    With the constant gradient 1, the momentum grows as m ← m/2 + 1.

    >>> import asgrad as ag
    >>> encoder = ag.encoders.PrivateMomentum(0.5)  # or "private-momentum:momentum=0.5"
    >>> problem = ag.Problem(gradient=lambda x: [1.0], loss=sum, dim=1, n_workers=1)  # f(x) = x
    >>> trace = ag.simulate(("sync", encoder), "fixed", n_workers=1, steps=3)
    >>> x = ag.replay(trace, problem, 1.0).loss[:, 0]
    >>> (x[:-1] - x[1:]).tolist()  # the length of each step
    [1.0, 1.5, 1.75]

    Parameters
    ----------
    momentum : float in [0, 1)
        Momentum coefficient β.
    nesterov : bool
        Deliver g + β m_i instead, as `torch.optim.SGD(nesterov=True)` does in each process.

    References
    ----------
    Kungurtsev, Egan, Chatterjee, Alistarh, arXiv 1905.11845. Deviations: none.

    With `nesterov=True`, this is the DANA-Slim form of DANA (Taming Momentum in a Distributed
    Asynchronous Environment, arXiv 1907.11612), according to a secondary source.
    """

    momentum: float = DefaultFloat(0.9)
    nesterov: bool = field(default=False, kw_only=True)

    name: ClassVar[str] = "private-momentum"
    reference: ClassVar[str] = "arXiv 1905.11845"
    prepares: ClassVar[bool] = True

    def __post_init__(self) -> None:
        check_decay("PrivateMomentum", "momentum", self.momentum)
        check_flag("PrivateMomentum", "nesterov", self.nesterov)

    def parameters(self) -> np.ndarray:
        """Return the kernel's parameters: β, followed by a marker for Nesterov momentum."""
        marker = [_NESTEROV] if self.nesterov else []
        return np.array([self.momentum, *marker])

    @property
    def total_gain(self) -> float:
        """Total weight of a gradient over all later steps, 1 + β + β² + …."""
        return 1.0 / (1.0 - self.momentum)

    def n_blocks(self) -> int:
        """Return 1: each worker stores one model-sized vector, its momentum buffer."""
        return 1

    @staticmethod
    def kernel(parameters, g, worker, draw, key, memory, scratch):
        """Update the worker's momentum, m ← β m + g, and replace the gradient `g` by m.

        `parameters`, `worker`, `draw`, `key`, `memory` and `scratch` are described in `Encoder`.
        """
        momentum, m, flat = parameters[0], flattened(memory[0]), flattened(g)
        if parameters.size == 2 and parameters[1] == _NESTEROV:
            for i in range(m.size):
                m[i] = momentum * m[i] + flat[i]
                flat[i] = momentum * m[i] + flat[i]
            return
        for i in range(m.size):
            m[i] = momentum * m[i] + flat[i]
            flat[i] = m[i]
