"""Scaled sign compression."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from asgrad._base.defaults import HasDefaults, track_defaults
from asgrad.methods.parts.encoders.bucket_scales import MEAN_ABS
from asgrad.methods.parts.encoders.bucketed import Bucketed
from asgrad.methods.parts.encoders.default_feedback import resolve_feedback


@track_defaults("feedback")
@dataclass(frozen=True)
class Sign(Bucketed, HasDefaults):
    """Scaled sign compression sends one bit per value and the gradient's mean magnitude.

    C(g) = (‖g‖₁/d) sign(g), applied per tensor for a PyTorch module. The error is ‖C(g) − g‖² =
    ‖g‖² − ‖g‖₁²/d <= (1 − 1/d) ‖g‖². It is biased, so without error feedback a run may stall or
    move away from the optimum.

    Examples
    --------
    Every coordinate gets the mean magnitude, 3.

    >>> import numpy as np
    >>> import asgrad as ag
    >>> encoder = ag.encoders.Sign()  # or "sign"
    >>> g = np.array([1.0, -2.0, 6.0])
    >>> problem = ag.Problem(gradient=lambda x: g, loss=g.dot, dim=3, n_workers=1)
    >>> trace = ag.simulate(("sync", encoder), "fixed", n_workers=1, steps=1)
    >>> ag.replay(trace, problem, 1.0).models[:, 0].tolist()  # x = −C(g)
    [-3.0, 3.0, -3.0]

    Parameters
    ----------
    feedback : bool, optional
        Use error feedback, as the paper does. Stores one model-sized residual per worker. It is on
        by default, except with gossip, with Flower, and with an estimator that keeps worker state.

    References
    ----------
    Karimireddy et al., arXiv 1901.09847, Algorithm 1. Deviations: 0 counts as positive, and g is
    encoded instead of γ g, which is equivalent for a constant stepsize.
    """

    feedback: bool = None  # type: ignore[assignment]

    name: ClassVar[str] = "sign"
    reference: ClassVar[str] = "arXiv 1901.09847"
    rule: ClassVar[int] = MEAN_ABS
    n_levels: ClassVar[int] = 1
    center: ClassVar[float] = 0.5

    def __post_init__(self) -> None:
        resolve_feedback("Sign", self)

    @property
    def is_deterministic(self) -> bool:
        """True, because sign compression uses no randomness."""
        return True

    def contraction(self, dim: int) -> float:
        """Return the bound 1 − 1/d on the relative squared error, for tensors of size <= d."""
        return 1 - 1 / self.max_bucket_size(dim)
