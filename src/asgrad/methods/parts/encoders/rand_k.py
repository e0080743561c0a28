# mypy: allow-untyped-defs
"""Rand-K: random gradient sparsification."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from asgrad.errors import AsgradError, check_flag
from asgrad.kernels import inlined
from asgrad.kernels.random import below, encoder_stream
from asgrad.methods.parts.encoders.sparse import Sparse, n_kept


@inlined
def _keep_random(parameters, g, worker, draw, key, memory, scratch):
    """Keep K random coordinates, the same in every gradient (column) of `g`; zero the rest."""
    dim, lanes = g.shape
    k = n_kept(parameters, dim)
    scratch[0] = k
    indices, state = scratch[1 : dim + 1], scratch[dim + 1 :]
    state[0], state[1] = encoder_stream(key, worker, draw), 0
    for i in range(dim):
        indices[i] = i
    for i in range(min(k, dim - 1)):
        j = i + below(state, dim - i)
        indices[i], indices[j] = indices[j], indices[i]
    if parameters[2] != 0:
        scale = dim / k
        for i in range(k):
            for lane in range(lanes):
                g[indices[i], lane] *= scale
    for i in range(k, dim):
        for lane in range(lanes):
            # x − x is 0 but preserves NaN and infinity as NaN
            g[indices[i], lane] -= g[indices[i], lane]


@dataclass(frozen=True)
class RandK(Sparse):
    """Rand-K sparsification sends K uniformly random coordinates of each gradient.

    The unbiased variant scales them by d/K, so E‖C(g) − g‖² = ω ‖g‖² with ω = d/K − 1. The unscaled
    variant has E‖C(g) − g‖² = (1 − K/d) ‖g‖², the contraction that error feedback requires.

    Examples
    --------
    Two of four coordinates are drawn, and multiplied by d/K = 2.

    >>> import numpy as np
    >>> import asgrad as ag
    >>> encoder = ag.encoders.RandK(k=2)  # or "rand-k:k=2"
    >>> g = np.array([1.0, 2.0, 3.0, 4.0])
    >>> problem = ag.Problem(gradient=lambda x: g, loss=g.dot, dim=4, n_workers=1)
    >>> trace = ag.simulate(("sync", encoder), "fixed", n_workers=1, steps=1)
    >>> ag.replay(trace, problem, 1.0).models[:, 0].tolist()  # x = −C(g)
    [-2.0, 0.0, 0.0, -8.0]

    Parameters
    ----------
    share : float in (0, 1], optional
        Fraction K/d of coordinates to keep (at least one). Defaults to 0.01 unless `k` is given.
    k : int >= 1, optional
        Number K of coordinates to keep; at most the model dimension.
    feedback : bool
        Use error feedback. Stores one model-sized residual per worker.
    unbiased : bool, optional
        Scale by d/K. Defaults to True without error feedback and to False with it.

    References
    ----------
    Shadowheart SGD, arXiv 2402.04785, for the unbiased variant. Deviations: none.
    """

    unbiased: bool | None = None

    name: ClassVar[str] = "rand-k"
    reference: ClassVar[str] = "arXiv 2402.04785"
    kernel: ClassVar = _keep_random

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.unbiased is not None:
            check_flag("RandK", "unbiased", self.unbiased)
        if self.unbiased and self.feedback:
            raise AsgradError(
                "RandK: unbiased must be false with feedback, because scaling by d/K makes "
                "the residual grow without bound, got true."
            )

    @property
    def is_unbiased(self) -> bool:
        """Whether the kept coordinates are scaled up by dim/K, which makes the result unbiased."""
        return not self.feedback if self.unbiased is None else self.unbiased

    def parameters(self) -> np.ndarray:
        """Return the kernel's parameters: the kept count (or 0), kept fraction and scaling flag."""
        return np.append(super().parameters(), float(self.is_unbiased))

    def n_scratch(self, dim: int) -> int:
        """Return the scratch size: a count, all indices, and the random stream's state."""
        return 1 + dim + 2

    def contraction(self, dim: int) -> float:
        """Return the relative squared error, the share of coordinates dropped; NaN if scaled."""
        return np.nan if self.is_unbiased else 1 - self.n_kept(dim) / dim

    def variance(self, dim: int) -> float:
        """Return the relative variance dim/K − 1 for K kept coordinates; NaN if unscaled."""
        return dim / self.n_kept(dim) - 1 if self.is_unbiased else np.nan
