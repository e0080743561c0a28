"""Gradient accumulation: several gradients per job, all at the same model."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import ClassVar

import numpy as np

from asgrad._base.defaults import DefaultInt, HasDefaults, get_marked, track_defaults
from asgrad.errors import check_flag
from asgrad.methods.parts.work.base import Work
from asgrad.methods.parts.work.local_steps import broadcast_steps, check_steps


@track_defaults("n")
@dataclass(frozen=True)
class Accumulation(Work, HasDefaults):
    """Gradient accumulation sums n minibatch gradients at the same model in each job.

    This corresponds to calling `backward` n times before a step. By default, the job delivers the
    sum, so divide the stepsize for an n times larger batch by n. If a `TorchProblem` has padding,
    the minibatches count by their scored tokens, as in that batch.

    Examples
    --------
    A job takes three times as long as one gradient, and moves the model three times as far.

    >>> import asgrad as ag
    >>> work = ag.work.Accumulation(n=3)  # or "accumulation:n=3"
    >>> problem = ag.Problem(gradient=lambda x: [1.0], loss=sum, dim=1, n_workers=1)  # f(x) = x
    >>> trace = ag.simulate(("sync", work), "fixed", n_workers=1, steps=1)
    >>> trace.step_times.tolist()
    [3.0]
    >>> ag.replay(trace, problem, 1.0).models[:, 0].tolist()
    [-3.0]

    Parameters
    ----------
    n : int >= 1, or a sequence with one value per worker
        Gradients per job; at most 32767.
    mean : bool
        Divide each sum by the workers' mean `n`. A synchronous step then uses the mean gradient of
        all minibatches.

    References
    ----------
    Textbook rule. Deviations: none.
    """

    n: int | Sequence[int] = DefaultInt(4)
    mean: bool = field(default=False, kw_only=True)

    name: ClassVar[str] = "accumulation"
    reference: ClassVar[str] = "textbook rule"

    def __post_init__(self) -> None:
        check_flag("Accumulation", "mean", self.mean)
        object.__setattr__(self, "n", check_steps("Accumulation", "n", get_marked(self, "n")))

    def gradients(self, n_workers: int) -> np.ndarray:
        """Return each worker's gradients per job, int16 of shape (n_workers,)."""
        return broadcast_steps("Accumulation", self.n, n_workers)

    @property
    def local_stepsize(self) -> float:
        """Always 0, because all gradients are computed at the model that the job read."""
        return 0.0

    @property
    def _result_scale(self) -> float:
        return 1 / float(np.mean(self.n)) if self.mean else 1.0
