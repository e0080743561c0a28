"""Local AdamW steps whose moments are reset in every job."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, ClassVar

from asgrad._base.defaults import (
    DefaultFloat,
    track_defaults,
)
from asgrad.errors import AsgradError, check_decay, check_positive, short_repr
from asgrad.methods.parts.work.local_options import ADAM_OPTIONS
from asgrad.methods.parts.work.local_steps import LocalSteps


@dataclass(frozen=True)
class _FieldOrder:
    """Puts the parameters of AdamW first, in positional calls and in labels.

    A dataclass orders its fields by their first mention, starting from the last base class.
    """

    n: Any
    stepsize: Any
    pseudo_gradient: Any
    proximal: Any
    momentum: Any
    decay: Any
    epsilon: Any
    weight_decay: Any


@track_defaults("stepsize")
@dataclass(frozen=True)
class LocalAdam(LocalSteps, _FieldOrder):
    """Local AdamW takes Q AdamW steps in each job, with new moments every time.

    y_{q+1} = y_q − η d_q with d_q = m̂/(√v̂ + ε) + λ y_q, where m̂ and v̂ are the bias-corrected
    moments of the job's gradients. The job delivers (y_0 − y_Q)/η. With γ = η, the server's model
    therefore moves as far as the worker's did.

    DiLoCo's workers keep their moments, which is much faster. For that, use
    ``Clients(optimizer="adam")`` or ``local-steps:optimizer=adam``.

    Examples
    --------
    With a constant gradient, each of three local steps moves every coordinate by 0.1, whatever the
    gradient's magnitude.

    >>> import numpy as np
    >>> import asgrad as ag
    >>> work = ag.work.LocalAdam(n=3, stepsize=0.1)  # or "local-adam:n=3,stepsize=0.1"
    >>> g = np.array([1.0, -100.0])
    >>> problem = ag.Problem(gradient=lambda x: g, loss=g.dot, dim=2, n_workers=1)
    >>> trace = ag.simulate(("sync", work), "fixed", n_workers=1, steps=1)
    >>> ag.replay(trace, problem, 0.1).models[:, 0].round(3).tolist()
    [-0.3, 0.3]

    Parameters
    ----------
    n : int >= 1, or a sequence with one value per worker
        Local steps per job, Q; at most 32767.
    stepsize : float >= 0
        Local stepsize η.
    momentum, decay : float in [0, 1)
        Decay rates β₁ and β₂ of the first and second moment.
    epsilon : float > 0
        Term ε added to the denominator.
    weight_decay : float >= 0
        Decoupled weight decay λ.
    pseudo_gradient : bool
        Deliver Δ = y_0 − y_Q instead of Δ/η, so that γ is DiLoCo's outer learning rate.
    proximal : float >= 0
        Coefficient μ of the term μ (y_q − y_0), which is added to each local gradient.
    epochs, stepsize_decay, decay_trips, drop_last, inner_schedule, inner_clip, inner_accumulate
        As in `LocalSteps`.
    optimizer, adam_decay
        Rejected; they apply only to `LocalSteps`.

    References
    ----------
    DiLoCo, arXiv 2311.08105; asynchronous version, arXiv 2401.09135. Deviations: the moments are
    reset to 0 for every job, as in a Flower client that recreates its optimizer. In the papers,
    workers keep them.
    """

    stepsize: float = DefaultFloat(0.001)
    momentum: float = 0.9
    decay: float = 0.999
    epsilon: float = 1e-8
    weight_decay: float = 0.0

    name: ClassVar[str] = "local-adam"
    reference: ClassVar[str] = "DiLoCo, arXiv 2311.08105"

    def __post_init__(self) -> None:
        for name in ADAM_OPTIONS:
            if (value := getattr(self, name)) != getattr(LocalSteps, name):
                raise AsgradError(
                    f"LocalAdam: {name} must be omitted, got {short_repr(value)}; use "
                    "local-steps:optimizer=adam to keep the moments, or decay to set β₂ here."
                )
        super().__post_init__()
        check_decay("LocalAdam", "momentum", self.momentum)
        check_decay("LocalAdam", "decay", self.decay)
        check_positive("LocalAdam", "epsilon", self.epsilon)
        check_positive("LocalAdam", "weight_decay", self.weight_decay, zero=True)

    @property
    def adam(self) -> tuple[float, ...]:
        """The AdamW parameters (β₁, β₂, ε, λ)."""
        return self.momentum, self.decay, self.epsilon, self.weight_decay

    @property
    def _sgd_options(self) -> tuple[float, float]:
        return 0.0, 0.0  # the fields of these names are AdamW's β₁ and λ
