"""QSGD: random levels of every gradient's norm."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import ClassVar

from asgrad.encoders.bucketed import RANDOM, Bucketed
from asgrad.encoders.scales import NORM
from asgrad.errors import check_flag, check_integer


@dataclass(frozen=True)
class QSGD(Bucketed):
    """Every number is rounded at random to a multiple of ‖g‖/s, so that E C(g) = g.

    ‖g‖ is that of a bucket of n numbers: E‖C(g) − g‖² <= ω ‖g‖², ω = min(n/s², √n/s). With error
    feedback C(g)/(1 + ω) is sent instead, which contracts: ω/(1 + ω) stands for 1 − K/d.

    Parameters
    ----------
    levels : int in [1, 2^15)
        s; a number takes the bits of 2 s + 1 levels, four for s = 7.
    bucket : int >= 1, optional
        n; None: the whole gradient, or each tensor of a PyTorch module.
    feedback : bool
        Error feedback, at the price of a block of the model's size a worker.

    References
    ----------
    Alistarh et al., arXiv 1610.02132, Section 3.1 and Lemma 3.1. Deviations: levels take as many
    bits each, where the paper codes small ones shorter.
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
        object.__setattr__(self, "levels", levels)  # twice an int8 may be no int8
        if self.bucket is not None:
            check_integer("QSGD", "bucket", self.bucket, minimum=1)
        check_flag("QSGD", "feedback", self.feedback)

    @property
    def n_levels(self) -> int:
        """s."""
        return self.levels

    @property
    def top(self) -> int:
        """2 s: one level for each multiple from −s to s."""
        return 2 * self.levels

    @property
    def center(self) -> float:
        """s stands for 0."""
        return float(self.levels)

    @property
    def shrinks(self) -> bool:
        """With feedback, which would hand back what chance adds."""
        return self.feedback

    def _omega(self, dim: int) -> float:
        """Return ω of the longest bucket."""
        n = self.max_bucket_size(dim)
        return min(n / self.levels**2, math.sqrt(n) / self.levels)

    def contraction(self, dim: int) -> float:
        """Return ω/(1 + ω) with feedback, else ω if that is below 1."""
        omega = self._omega(dim)
        if self.feedback:
            return omega / (1 + omega)
        return omega if omega < 1 else math.nan

    def variance(self, dim: int) -> float:
        """Return ω = min(n/s², √n/s); NaN with feedback, for which it is biased."""
        return math.nan if self.feedback else self._omega(dim)
