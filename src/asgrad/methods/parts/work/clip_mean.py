"""Clipping of the workers' combined gradient on the server."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np

from asgrad._base.defaults import DefaultFloat, track_defaults
from asgrad.errors import check_positive
from asgrad.methods.parts.work.aggregator import Aggregator
from asgrad.methods.parts.work.base import CLIP_EPSILON


@track_defaults("threshold")
@dataclass(frozen=True, kw_only=True)
class ClipMean(Aggregator):
    """The server clips the direction of each step, as a data-parallel loop clips its mean gradient.

    d ← d min{1, c/‖d‖}, as in `torch.nn.utils.clip_grad_norm_`. In contrast, `ag.encoders.Clip`
    acts on each worker's gradient.

    Examples
    --------
    A gradient of norm 5 is halved.

    >>> import numpy as np
    >>> import asgrad as ag
    >>> rule = ag.work.ClipMean(threshold=2.5)  # or "clip-mean:threshold=2.5"
    >>> g = np.array([3.0, 4.0])
    >>> problem = ag.Problem(gradient=lambda x: g, loss=g.dot, dim=2, n_workers=2)
    >>> trace = ag.simulate(("sync", rule), "fixed", n_workers=2, steps=1)
    >>> ag.replay(trace, problem, 1.0).models[:, 0].round(3).tolist()
    [-1.5, -2.0]

    Parameters
    ----------
    threshold : float > 0
        The limit c on the norm.
    n, stepsize, pseudo_gradient, proximal, epochs, momentum, weight_decay
        See `ag.Aggregator`.
    stepsize_decay, decay_trips, drop_last, optimizer, adam_decay
        See `LocalSteps`.
    inner_schedule, inner_clip, inner_accumulate
        See `LocalSteps`.

    References
    ----------
    Textbook rule. Deviations: none.
    """

    threshold: float = DefaultFloat(1.0)

    name: ClassVar[str] = "clip-mean"
    reference: ClassVar[str] = "textbook rule"
    _uses_only_operators = True

    def __post_init__(self) -> None:
        super().__post_init__()
        check_positive("ClipMean", "threshold", self.threshold)

    def direction(self, server: Any, total: np.ndarray) -> np.ndarray:
        """Return `total` with a norm of at most the threshold; the `server` has no state."""
        norm = math.sqrt(float((total * total).sum()))
        return total * min(1.0, self.threshold / (norm + CLIP_EPSILON))
