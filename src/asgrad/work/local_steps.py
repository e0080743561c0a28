"""Local SGD: a job is several steps of its worker's own."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np

from asgrad.errors import AsgradError, ArgumentTypeError, check_integer, check_positive, safe_ndim, short_repr
from asgrad.work.base import Work

MAX_WORK = 2**15 - 1
"""The most gradients that one job may be made of."""


def check_steps(owner: str, name: str, said: Any) -> int | tuple[int, ...]:
    """Return a number of gradients, or one a worker, if it is such."""
    if safe_ndim(said) > 1 or isinstance(said, str) or np.size(said) == 0:
        raise ArgumentTypeError(f"{owner}: {name} must be an integer, or one a worker, got {short_repr(said)}.")
    if safe_ndim(said) == 0:
        return check_integer(owner, name, said, minimum=1, maximum=MAX_WORK)
    return tuple(check_integer(owner, name, n, minimum=1, maximum=MAX_WORK) for n in said)


def broadcast_steps(owner: str, n: int | Sequence[int], n_workers: int) -> np.ndarray:
    """Return a number of gradients for every worker, int16 of shape (n_workers,)."""
    if isinstance(n, tuple) and len(n) != n_workers:
        raise AsgradError(
            f"{owner}: n must hold one number for each of the {n_workers} workers, got {len(n)}."
        )
    return np.broadcast_to(np.array(n, np.int16), n_workers).copy()


@dataclass(frozen=True)
class LocalSteps(Work):
    """A job is Q local steps y_{q+1} = y_q − η g(y_q) from y_0 = x_read; it delivers (y_0 − y_Q)/η.

    That is the sum of its Q gradients, as which it is computed. So a step of the server moves by γ
    times a sum of Q gradients, and γ = η with one such job a step is the worker's own movement.
    A method that says itself how many gradients a job is made of takes only η from here.

    Parameters
    ----------
    n : int >= 1, or one a worker
        Q, at most 32767.
    stepsize : float >= 0
        η. With 0 all gradients are taken at the model that the job read: a job is a batch.

    References
    ----------
    FedBuff, arXiv 2106.06639, with Q local steps. Deviations: none.
    """

    n: int | Sequence[int] = 10
    stepsize: float = 0.01

    name: ClassVar[str] = "local-steps"
    reference: ClassVar[str] = "arXiv 2106.06639"

    def __post_init__(self) -> None:
        check_positive(type(self).__name__, "stepsize", self.stepsize, zero=True)
        object.__setattr__(self, "n", check_steps(type(self).__name__, "n", self.n))

    def gradients(self, n_workers: int) -> np.ndarray:
        """Return Q of every worker, int16 of shape (n_workers,)."""
        return broadcast_steps(type(self).__name__, self.n, n_workers)

    @property
    def local_stepsize(self) -> float:
        """η."""
        return float(self.stepsize)
