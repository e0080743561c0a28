"""Uniform min-max quantization in buckets, as in CGX."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import ClassVar

from asgrad.errors import check_choice, check_flag, check_integer
from asgrad.methods.parts.encoders.bucket_scales import RANGE
from asgrad.methods.parts.encoders.bucketed import RANDOM, Bucketed

_MIN_TENSOR_SIZE = 1024


@dataclass(frozen=True)
class Quantize(Bucketed):
    """CGX quantization maps each value to one of 2^b levels between its bucket's min and max.

    unit = (max − min)/(2^b − 1), level = ⌊(g − min)/unit + r⌋, C(g) = min + unit · level. In a
    PyTorch module, one-dimensional tensors and tensors with fewer than 1024 values are sent
    uncompressed.

    For buckets of n values, ‖C(g) − g‖² <= (n − 2)/(2 (2^b − 1)²) ‖g‖². With few bits and large
    buckets this is not a contraction. The worst case is a bucket with one value of each sign whose
    zeros fall between two levels.

    Examples
    --------
    Two bits give the four levels 0, 1, 2 and 3.

    >>> import numpy as np
    >>> import asgrad as ag
    >>> encoder = ag.encoders.Quantize(bits=2)  # or "quantize:bits=2"
    >>> g = np.array([0.0, 0.9, 2.2, 3.0])
    >>> problem = ag.Problem(gradient=lambda x: g, loss=g.dot, dim=4, n_workers=1)
    >>> trace = ag.simulate(("sync", encoder), "fixed", n_workers=1, steps=1)
    >>> ag.replay(trace, problem, 1.0).models[:, 0].tolist()  # x = −C(g)
    [0.0, -1.0, -2.0, -3.0]

    Parameters
    ----------
    bits : int in [1, 16]
        Bits per value, b.
    bucket : int >= 1
        Bucket size n.
    rounding : "nearest" or "stochastic"
        "nearest" uses r = 1/2. "stochastic" samples r uniformly from (0, 1), which is unbiased.
    feedback : bool
        Use error feedback. Stores one model-sized residual per worker.
    twice : bool
        Also quantize each step's direction, as a compressed all-reduce does when it broadcasts the
        sum. Intended for `sync` and similar methods. Simulated links carry the compressed gradient
        up and the full model down, unless `links` sets another size.

    References
    ----------
    CGX: Markov et al., arXiv 2111.08617. Deviations:

    - Buckets are aligned to tensors, not to the shards of an all-reduce.
    - The gradient of a shard's owner is quantized like all others.
    - Gradients are divided by the number of workers after decoding, not before.
    - The unit has no lower limit. CGX sends only the minimum of a bucket whose unit is below 1e-10,
      which loses small gradients, and does so sooner with more bits.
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
        object.__setattr__(self, "bits", bits)  # 2^8 would overflow a NumPy int8
        check_integer("Quantize", "bucket", self.bucket, minimum=1)
        check_choice("rounding", self.rounding, ("nearest", "stochastic"))
        check_flag("Quantize", "feedback", self.feedback)
        check_flag("Quantize", "twice", self.twice)

    @property
    def n_levels(self) -> int:
        """The highest quantization level, 2^bits − 1."""
        return 2**self.bits - 1

    @property
    def offset(self) -> float:
        """The offset added before rounding down: 1/2 for "nearest", and otherwise `RANDOM`."""
        return RANDOM if self.rounding == "stochastic" else 0.5

    def chunks(self, first: int, size: int, shape: tuple[int, ...]) -> list[tuple[int, ...]]:
        """Return the buckets of a tensor; none if it is one-dimensional or small."""
        is_compressed = not shape or (len(shape) > 1 and size >= _MIN_TENSOR_SIZE)
        return super().chunks(first, size, shape) if is_compressed else []

    def distortion(self, dim: int) -> float:
        """Return the bound (n − 2)/(2 (2^bits − 1)²) on the relative squared quantization error.

        n is the largest bucket size. The root mean square error is at most half the level spacing.
        """
        return max(self.max_bucket_size(dim) - 2, 0) / (2 * self.n_levels**2)

    @property
    def is_deterministic(self) -> bool:
        """True if values are rounded to the nearest level."""
        return self.rounding == "nearest"

    def contraction(self, dim: int) -> float:
        """Return the bound on the relative squared error if it is below 1, and otherwise NaN."""
        error = self.distortion(dim)
        return error if error < 1 else math.nan

    def variance(self, dim: int) -> float:
        """Return the relative variance bound of stochastic rounding; NaN for nearest rounding."""
        return self.distortion(dim) if self.rounding == "stochastic" else math.nan
