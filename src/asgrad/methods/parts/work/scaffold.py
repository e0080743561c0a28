"""SCAFFOLD: local steps with control variates."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar

import numpy as np

from asgrad._base.defaults import (
    DefaultFloat,
    DefaultInt,
    HasDefaults,
    get_marked,
    track_defaults,
)
from asgrad.errors import check_positive
from asgrad.methods.parts.work.estimator import SummedState
from asgrad.methods.parts.work.local_options import LocalOptions, get_step_decay, has_epochs
from asgrad.methods.parts.work.local_steps import check_steps


@track_defaults("n", "stepsize")
@dataclass(frozen=True)
class Scaffold(LocalOptions, SummedState, HasDefaults):
    """SCAFFOLD corrects local steps with control variates, which removes the drift of non-IID data.

    Worker i starts from y = x and takes K steps y ← y − η (∇_i(y) − c_i + c). It then sets
    c_i⁺ = c_i − c + (x − y)/(K η). The server sets x ← x + γ mean(y − x) and
    c ← c + Σ (c_i⁺ − c_i)/N, for N workers. The run's stepsize γ is the server learning rate.
    Alone, `scaffold` means `sync+scaffold`; `minibatch+scaffold` samples the workers.

    Examples
    --------
    The two workers' losses have their minima at 0 and 1. The second takes more local steps, so
    FedAvg would drift to 0.6. SCAFFOLD reaches the mean.

    >>> import asgrad as ag
    >>> work = ag.work.Scaffold(n=(1, 2), stepsize=0.5)  # or "scaffold:n=1/2,stepsize=0.5"
    >>> def gradient(x, worker):
    ...     return x - worker
    >>> problem = ag.Problem(gradient=gradient, loss=lambda x: x @ (x - 1) / 2, dim=1, n_workers=2)
    >>> trace = ag.simulate(("sync", work), "fixed", n_workers=2, steps=30)
    >>> ag.replay(trace, problem, 1.0).models[:, 0].round(3).tolist()
    [0.5]

    Parameters
    ----------
    n : int >= 1, or a sequence with one value per worker
        Local steps per job, K.
    stepsize : float > 0
        Local stepsize η.
    epochs : int >= 1, optional
        Shuffled passes over the worker's shard per job, instead of `n` steps.
    momentum, weight_decay : float >= 0
        As in `torch.optim.SGD`. The momentum starts at zero in every job.
    stepsize_decay : float in (0, 1]
        A job that reads the model x_k uses the local stepsize η `stepsize_decay`^k.
    decay_trips : int >= 1, optional
        Decay once per this many jobs that the model contains, instead of once per step.
    drop_last : bool
        Omit the last, incomplete minibatch of each epoch, unless it is the only one.

    References
    ----------
    Karimireddy et al., arXiv 1910.06378, with the control update known as option II. That update
    follows the baseline `niid_bench` in github.com/adap/flower; of the paper, only the abstract and
    the introduction's start were available. Deviations: a worker uploads only x − y, from which the
    server derives c_i⁺ − c_i. With an encoder, both sides use the encoded x − y. With momentum β,
    Σ_{k=1..K} (1 − β^k)/(1 − β) replaces K, so that c_i⁺ remains a mean of the job's gradients.
    """

    n: int | Sequence[int] = DefaultInt(10)
    stepsize: float = DefaultFloat(0.01)
    epochs: int | None = field(default=None, kw_only=True)
    momentum: float = field(default=0.0, kw_only=True)
    weight_decay: float = field(default=0.0, kw_only=True)
    stepsize_decay: float = field(default=1.0, kw_only=True)
    decay_trips: int | None = field(default=None, kw_only=True)
    drop_last: bool = field(default=False, kw_only=True)

    name: ClassVar[str] = "scaffold"
    reference: ClassVar[str] = "SCAFFOLD, arXiv 1910.06378"
    default_method = "sync"
    _uses_only_operators = True
    pseudo_gradient = True
    sent = ("c",)
    worker_state = ("c_i",)

    def __post_init__(self) -> None:
        check_positive("Scaffold", "stepsize", self.stepsize)
        object.__setattr__(self, "n", check_steps("Scaffold", "n", get_marked(self, "n")))
        self._check_options("Scaffold")

    def gradients(self, n_workers: int) -> np.ndarray:
        """Return each worker's local steps per job, int16 of shape (n_workers,)."""
        if has_epochs(self):
            return self._get_epoch_steps(n_workers)
        return super().gradients(n_workers)

    def compute(self, job: Any) -> None:
        """Take the local steps of one `job`, and send x − y."""
        correction = job.c - job.c_i
        y = job.x
        stepsize = self._get_stepsize(job)
        momentum, weight_decay = self.momentum, self.weight_decay
        velocity = 0.0
        for k in range(job.work):
            g = job.gradient(y, k) + correction
            if weight_decay:
                g += weight_decay * y
            velocity = momentum * velocity + g if momentum else g
            y = y - stepsize * velocity
        job.c_i += self._get_change(job.send(job.x - y), job)

    def receive(self, server: Any, message: np.ndarray, job: Any) -> np.ndarray:
        """Update the `server`'s c with the `message` of one `job`, and return the message."""
        server.c += self._share(self._get_change(message, job), server, job)
        return message

    def _get_change(self, message: np.ndarray, job: Any) -> np.ndarray:
        """Return c_i⁺ − c_i."""
        beta = self.momentum
        length = (job.work - beta * (1 - beta**job.work) / (1 - beta)) / (1 - beta)
        return message / (length * self._get_stepsize(job)) - job.c

    def _get_stepsize(self, job: Any) -> float:
        """Return the job's η. It is a divisor, so its decay stops short of an underflow."""
        return self.stepsize * max(get_step_decay(self) ** job.step, 1e-20)
