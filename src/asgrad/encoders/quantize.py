"""Quantisation by buckets: a few bits a number, between the least and the largest."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import ClassVar

from asgrad.encoders.bucketed import RANDOM, Bucketed
from asgrad.encoders.scales import RANGE
from asgrad.errors import check_choice, check_flag, check_integer

_FEW = 1024


@dataclass(frozen=True)
class Quantize(Bucketed):
    """Every number is sent as one of 2^b levels between the least and the largest of its bucket.

    unit = (max − min)/(2^b − 1), level = ⌊(g − min)/unit + r⌋, C(g) = min + unit · level. In a
    PyTorch module, tensors of one axis or of fewer than 1024 numbers are left alone.
    ‖C(g) − g‖² <= (n − 2)/(2 (2^b − 1)²) ‖g‖², n the numbers of a bucket, which is no contraction
    for few bits and long buckets: a bucket with one number of each sign, and zeros between levels.

    Parameters
    ----------
    bits : int in [1, 16]
        b.
    bucket : int >= 1
        n.
    rounding : "nearest" or "stochastic"
        r = 1/2, or uniform on (0, 1), by which E C(g) = g.
    feedback : bool
        Error feedback, at the price of a block of the model's size a worker.
    twice : bool
        Quantise the direction of a step, too, as an all-reduce among workers does, where whoever
        owns a part of the model adds up what came and sends the sum in the same code: for `sync`
        and its like. In virtual time the model still travels whole, unless `links` says otherwise.

    References
    ----------
    CGX: Markov et al., arXiv 2111.08617. Deviations: buckets begin where tensors do, not where the
    parts of an all-reduce do; an owner's own gradient is quantised like the others; they are
    divided by n once they are decoded, not before; and a unit may be as small as it comes, where
    there of a bucket with one below 1e-10 only min is sent, so that small gradients are lost, and
    with more bits the sooner.
    """

    bits: int = 4
    bucket: int = 1024
    rounding: str = "nearest"
    feedback: bool = False
    twice: bool = False

    name: ClassVar[str] = "quantize"
    reference: ClassVar[str] = "CGX, arXiv 2111.08617"
    rule: ClassVar[int] = RANGE

    def __post_init__(self) -> None:
        bits = check_integer("Quantize", "bits", self.bits, minimum=1, maximum=16)
        object.__setattr__(self, "bits", bits)  # 2^8 is no int8
        check_integer("Quantize", "bucket", self.bucket, minimum=1)
        check_choice("rounding", self.rounding, ("nearest", "stochastic"))
        check_flag("Quantize", "feedback", self.feedback)
        check_flag("Quantize", "twice", self.twice)

    @property
    def n_levels(self) -> int:
        """2^b − 1, the highest level."""
        return 2**self.bits - 1

    @property
    def offset(self) -> float:
        """r."""
        return RANDOM if self.rounding == "stochastic" else 0.5

    def chunks(self, first: int, size: int, shape: tuple[int, ...]) -> list[tuple[int, ...]]:
        """Return the buckets of a tensor; none of biases, and of what is small."""
        is_coded = not shape or (len(shape) > 1 and size >= _FEW)
        return super().chunks(first, size, shape) if is_coded else []

    def distortion(self, dim: int) -> float:
        """Return (n − 2)/(2 (2^b − 1)²): half a unit off at most, or in the mean square."""
        return max(self.max_bucket_size(dim) - 2, 0) / (2 * self.n_levels**2)

    @property
    def is_deterministic(self) -> bool:
        """Say whether nothing is left to chance."""
        return self.rounding == "nearest"

    def contraction(self, dim: int) -> float:
        """Return (n − 2)/(2 (2^b − 1)²), if that is below 1."""
        error = self.distortion(dim)
        return error if error < 1 else math.nan

    def variance(self, dim: int) -> float:
        """Return the same if it rounds at random; NaN to the nearest level, which is biased."""
        return self.distortion(dim) if self.rounding == "stochastic" else math.nan
