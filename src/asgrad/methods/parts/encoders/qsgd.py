"""QSGD: stochastic quantization relative to the gradient norm."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import ClassVar

from asgrad.errors import check_flag, check_integer
from asgrad.methods.parts.encoders.bucket_scales import NORM
from asgrad.methods.parts.encoders.bucketed import RANDOM, Bucketed


@dataclass(frozen=True)
class QSGD(Bucketed):
    """QSGD quantizes each value by unbiased stochastic rounding to a multiple of ‖g‖/s.

    The norm is taken per bucket of n values, and E‖C(g) − g‖² <= ω ‖g‖² with ω = min(n/s², √n/s).
    With error feedback, C(g)/(1 + ω) is sent instead, which is contractive with factor ω/(1 + ω).

    Examples
    --------
    The norm is 5, so each value is randomly rounded up or down to a multiple of 2.5.

    >>> import numpy as np
    >>> import asgrad as ag
    >>> encoder = ag.encoders.QSGD(levels=2)  # or "qsgd:levels=2"
    >>> g = np.array([3.0, 4.0])
    >>> problem = ag.Problem(gradient=lambda x: g, loss=g.dot, dim=2, n_workers=1)
    >>> trace = ag.simulate(("sync", encoder), "fixed", n_workers=1, steps=1)
    >>> ag.replay(trace, problem, 1.0).models[:, 0].tolist()  # x = −C(g)
    [-2.5, -5.0]

    Parameters
    ----------
    levels : int in [1, 2^15)
        Number of positive levels, s. A value takes one of 2 s + 1 levels: four bits for s = 7.
    bucket : int >= 1, optional
        Bucket size n. None uses the whole gradient, or each tensor of a PyTorch module.
    feedback : bool
        Use error feedback. Stores one model-sized residual per worker.

    References
    ----------
    Alistarh et al., arXiv 1610.02132, Section 3.1 and Lemma 3.1. Deviations: levels have a fixed
    bit width; the paper uses a variable-length code.
    """

    levels: int = 7
    bucket: int | None = 512
    feedback: bool = False

    name: ClassVar[str] = "qsgd"
    reference: ClassVar[str] = "arXiv 1610.02132"
    rule: ClassVar[int] = NORM
    offset: ClassVar[float] = RANDOM

    def __post_init__(self) -> None:
        levels = check_integer("QSGD", "levels", self.levels, minimum=1, maximum=2**15 - 1)
        object.__setattr__(self, "levels", levels)  # 2 s could overflow a NumPy int8
        if self.bucket is not None:
            check_integer("QSGD", "bucket", self.bucket, minimum=1)
        check_flag("QSGD", "feedback", self.feedback)

    @property
    def n_levels(self) -> int:
        """The number s of positive quantization levels."""
        return self.levels

    @property
    def top(self) -> int:
        """The highest quantization level, 2 s; levels 0 to 2 s represent the multiples −s to s."""
        return 2 * self.levels

    @property
    def center(self) -> float:
        """The quantization level that represents 0, which is the middle one."""
        return float(self.levels)

    @property
    def shrinks(self) -> bool:
        """Whether the result is scaled down, which keeps error feedback from accumulating noise."""
        return self.feedback

    def _omega(self, dim: int) -> float:
        """Return QSGD's variance bound ω = min(n/s², √n/s), for s levels and bucket size n."""
        n = self.max_bucket_size(dim)
        return min(n / self.levels**2, math.sqrt(n) / self.levels)

    def contraction(self, dim: int) -> float:
        """Return the bound on the relative squared error, or NaN if it is not below 1.

        For QSGD's variance bound ω, it is ω/(1 + ω) with error feedback and ω without.
        """
        omega = self._omega(dim)
        if self.feedback:
            return omega / (1 + omega)
        return omega if omega < 1 else math.nan

    def variance(self, dim: int) -> float:
        """Return QSGD's variance bound ω; NaN with error feedback, which makes it biased."""
        return math.nan if self.feedback else self._omega(dim)
