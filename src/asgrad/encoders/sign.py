"""Signs of every gradient's numbers, and how large they are in the mean."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from asgrad.encoders.bucketed import Bucketed
from asgrad.encoders.scales import MEAN_ABS
from asgrad.errors import check_flag


@dataclass(frozen=True)
class Sign(Bucketed):
    """C(g) = (‖g‖₁/d) sign(g), one bit a number; of a PyTorch module tensor by tensor.

    ‖C(g) − g‖² = ‖g‖² − ‖g‖₁²/d <= (1 − 1/d) ‖g‖². It is biased: without error feedback a run may
    stall, or go elsewhere.

    Parameters
    ----------
    feedback : bool
        Error feedback, at the price of a block of the model's size a worker.

    References
    ----------
    Karimireddy et al., arXiv 1901.09847, Algorithm 1. Deviations: 0 counts as positive, and the
    gradient is encoded, not γ times it, which is the same while γ does not change.
    """

    feedback: bool = False

    name: ClassVar[str] = "sign"
    reference: ClassVar[str] = "arXiv 1901.09847"
    rule: ClassVar[int] = MEAN_ABS
    n_levels: ClassVar[int] = 1
    center: ClassVar[float] = 0.5

    def __post_init__(self) -> None:
        check_flag("Sign", "feedback", self.feedback)

    @property
    def is_deterministic(self) -> bool:
        """Return yes: nothing is left to chance."""
        return True

    def contraction(self, dim: int) -> float:
        """Return 1 − 1/d, d that of the largest tensor."""
        return 1 - 1 / self.max_bucket_size(dim)
