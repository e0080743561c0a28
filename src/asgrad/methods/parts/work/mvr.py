"""Momentum variance reduction (MVR)."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np

from asgrad._base.defaults import (
    DefaultFloat,
    HasDefaults,
    track_defaults,
)
from asgrad.errors import check_fraction
from asgrad.methods.parts.work.estimator import Estimator


@track_defaults("p")
@dataclass(frozen=True)
class MVR(Estimator, HasDefaults):
    """Momentum variance reduction corrects the momentum with a gradient at the previous model.

    g_k = ∇(x_k) + (1 − p)(g_{k−1} − ∇(x_{k−1})) and x_{k+1} = x_k − γ g_k, with g_0 = ∇(x_0). Here
    ∇ is the mean over the step's jobs. A job computes both of its gradients on one minibatch, and
    downloads both models. Alone, `mvr` means `rennala+mvr`.

    Examples
    --------
    The run starts at the minimum, 0, and the second minibatch has an error of 1. Only the fraction
    p of that error reaches the model; SGD would move to −1.

    >>> import asgrad as ag
    >>> work = ag.work.MVR(p=0.25)  # or "mvr:p=0.25"
    >>> problem = ag.Problem(
    ...     gradient=lambda x, draw: x + (draw > 0), loss=lambda x: x @ x / 2, dim=1, n_workers=1
    ... )
    >>> trace = ag.simulate(("sync", work), "fixed", n_workers=1, steps=2)
    >>> ag.replay(trace, problem, 1.0).models[:, 0].tolist()
    [-0.25]

    Parameters
    ----------
    p : float in [0, 1]
        Weight of the new gradient. With 1, the steps are those of SGD.

    References
    ----------
    STORM, arXiv 1905.10018. The rule follows its TensorFlow implementation, `storm_optimizer` in
    github.com/google-research/google-research, not the paper's text. Deviations: γ and p are
    constant, and g is not clipped. The jobs of the first step are charged for two gradients too.
    """

    p: float = DefaultFloat(0.1)

    name: ClassVar[str] = "mvr"
    reference: ClassVar[str] = "STORM, arXiv 1905.10018"
    default_method = "rennala"
    _uses_only_operators = True
    n = 2
    sent = ("previous",)
    server_state = ("g",)

    def __post_init__(self) -> None:
        check_fraction("MVR", "p", self.p)

    def compute(self, job: Any) -> None:
        """Send ∇(x_k) − (1 − p) ∇(x_{k−1}) for one `job`."""
        old = job.gradient(job.previous) if job.step else 0.0
        job.send(job.gradient(job.x) - (1 - self.p) * old)

    def direction(self, server: Any, total: np.ndarray) -> np.ndarray:
        """Return g_k, given the `server`'s g_{k−1} and the `total` of the step's messages."""
        server.g = total + (1 - self.p) * server.g
        server.previous = server.x
        return server.g
