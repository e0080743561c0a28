# mypy: allow-untyped-defs
"""Gradient clipping by norm."""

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
from asgrad.errors import check_positive
from asgrad.kernels import inlined
from asgrad.methods.parts.encoders.base import Encoder


@inlined
def _clip(parameters, g, worker, draw, key, memory, scratch):
    """Scale each gradient (column) of `g` down so that its norm is at most the threshold."""
    for lane in range(g.shape[1]):
        largest = 0.0  # dividing by the largest magnitude keeps the squares from overflowing
        for i in range(g.shape[0]):
            largest = max(largest, abs(np.float64(g[i, lane])))
        if not 0.0 < largest < np.inf:
            continue
        square = 0.0
        for i in range(g.shape[0]):
            square += (np.float64(g[i, lane]) / largest) ** 2
        root = math.sqrt(square)
        if largest * root > parameters[0]:
            shrink = parameters[0] / largest / root  # two divisions, because the norm may overflow
            for i in range(g.shape[0]):
                g[i, lane] *= shrink


@track_defaults("threshold")
@dataclass(frozen=True)
class Clip(Encoder, HasDefaults):
    """Gradient clipping limits the norm of each job's gradient on the worker.

    g ← min(1, c/‖g‖) g.

    Examples
    --------
    A gradient of norm 5 is halved.

    >>> import numpy as np
    >>> import asgrad as ag
    >>> encoder = ag.encoders.Clip(threshold=2.5)  # or "clip:threshold=2.5"
    >>> g = np.array([3.0, 4.0])
    >>> problem = ag.Problem(gradient=lambda x: g, loss=g.dot, dim=2, n_workers=1)
    >>> trace = ag.simulate(("sync", encoder), "fixed", n_workers=1, steps=1)
    >>> ag.replay(trace, problem, 1.0).models[:, 0].tolist()  # x = −C(g)
    [-1.5, -2.0]

    Parameters
    ----------
    threshold : float > 0
        Maximum Euclidean norm c.

    References
    ----------
    Clipped asynchronous SGD, arXiv 2606.13287. Deviations: none.
    """

    threshold: float = DefaultFloat(1.0)

    name: ClassVar[str] = "clip"
    reference: ClassVar[str] = "arXiv 2606.13287"
    kernel: ClassVar = _clip
    prepares: ClassVar[bool] = True

    def __post_init__(self) -> None:
        check_positive("Clip", "threshold", self.threshold)

    def parameters(self) -> np.ndarray:
        """Return the clipping threshold as the kernel's parameter array."""
        return np.array([self.threshold])
