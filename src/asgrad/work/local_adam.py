"""Local steps of AdamW, as the workers of DiLoCo take them."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from asgrad.errors import check_decay, check_positive
from asgrad.work.local_steps import LocalSteps


@dataclass(frozen=True)
class LocalAdam(LocalSteps):
    """A job is Q local steps of AdamW, y_{q+1} = y_q − η d_q; it delivers (y_0 − y_Q)/η.

    d_q = m̂/(√v̂ + ε) + λ y_q, with Adam's corrected moments of the job's own gradients. So γ = η
    moves the model as far as the worker has gone, and `nesterov` is DiLoCo's outer optimizer.

    Parameters
    ----------
    n : int >= 1, or one a worker
        Q, at most 32767.
    stepsize : float >= 0
        η.
    momentum, decay : float in [0, 1)
        β₁ and β₂.
    epsilon : float > 0
        ε.
    weight_decay : float >= 0
        λ.

    References
    ----------
    DiLoCo, arXiv 2311.08105; asynchronous, arXiv 2401.09135. Deviations: the moments begin at 0 in
    every job, as those of a Flower client that makes its optimizer anew; there workers keep them.
    """

    stepsize: float = 0.001
    momentum: float = 0.9
    decay: float = 0.999
    epsilon: float = 1e-8
    weight_decay: float = 0.0

    name: ClassVar[str] = "local-adam"
    reference: ClassVar[str] = "DiLoCo, arXiv 2311.08105"

    def __post_init__(self) -> None:
        super().__post_init__()
        check_decay("LocalAdam", "momentum", self.momentum)
        check_decay("LocalAdam", "decay", self.decay)
        check_positive("LocalAdam", "epsilon", self.epsilon)
        check_positive("LocalAdam", "weight_decay", self.weight_decay, zero=True)

    @property
    def adam(self) -> tuple[float, ...]:
        """β₁, β₂, ε and λ."""
        return self.momentum, self.decay, self.epsilon, self.weight_decay
