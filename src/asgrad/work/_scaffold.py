"""SCAFFOLD: local steps with control variates."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np

from asgrad._utils._defaults import DefaultFloat, DefaultInt
from asgrad.errors import check_positive
from asgrad.work._estimator import Estimator
from asgrad.work.local_steps import check_steps


@dataclass(frozen=True)
class Scaffold(Estimator):
    """SCAFFOLD corrects local steps with control variates, which removes the drift of non-IID data.

    Worker i starts from y = x and takes K steps y ← y − η (∇_i(y) − c_i + c). It then sets
    c_i⁺ = c_i − c + (x − y)/(K η). The server sets x ← x + γ mean(y − x) and
    c ← c + Σ (c_i⁺ − c_i)/N, for N workers. The run's stepsize γ is the server learning rate.
    Alone, `scaffold` means `sync+scaffold`; `minibatch+scaffold` samples the workers.

    Parameters
    ----------
    n : int >= 1, or a sequence with one value per worker
        Local steps per job, K.
    stepsize : float > 0
        Local stepsize η.

    References
    ----------
    Karimireddy et al., arXiv 1910.06378, with the control update known as option II. That update
    follows the baseline `niid_bench` in github.com/adap/flower; of the paper, only the abstract and
    the introduction's start were available. Deviations: a worker uploads only x − y, from which the
    server derives c_i⁺ − c_i. With an encoder, both sides use the encoded x − y.
    """

    n: int | Sequence[int] = DefaultInt(10)
    stepsize: float = DefaultFloat(0.01)

    name: ClassVar[str] = "scaffold"
    reference: ClassVar[str] = "SCAFFOLD, arXiv 1910.06378"
    default_method = "sync"
    pseudo_gradient = True
    sent = ("c",)
    worker_state = ("c_i",)

    def __post_init__(self) -> None:
        check_positive("Scaffold", "stepsize", self.stepsize)
        object.__setattr__(self, "n", check_steps("Scaffold", "n", self.n))

    def compute(self, job: Any) -> None:
        """Take the local steps of one `job`, and send x − y."""
        correction = job.c - job.c_i
        y = job.x
        for k in range(job.work):
            y = y - float(self.stepsize) * (job.gradient(y, k) + correction)
        job.c_i += self._get_change(job.send(job.x - y), job)

    def receive(self, server: Any, message: np.ndarray, job: Any) -> np.ndarray:
        """Update the `server`'s c with the `message` of one `job`, and return the message."""
        server.c += self._get_change(message, job) / server.n_workers
        return message

    def _get_change(self, message: np.ndarray, job: Any) -> np.ndarray:
        """Return c_i⁺ − c_i."""
        return message / (job.work * self.stepsize) - job.c
