"""Local SGD steps within a job."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar, cast

import numpy as np

from asgrad._base.defaults import (
    DefaultFloat,
    DefaultInt,
    HasDefaults,
    get_marked,
    track_defaults,
)
from asgrad._base.named_function import NamedFunction, name_function
from asgrad.errors import (
    ArgumentTypeError,
    AsgradError,
    check_flag,
    check_integer,
    check_positive,
    safe_ndim,
    short_repr,
)
from asgrad.methods.parts.work.base import Work
from asgrad.methods.parts.work.inner_schedule import check_schedule
from asgrad.methods.parts.work.local_options import (
    ADAM_DECAY,
    InnerOptions,
    LocalOptions,
    check_optimizer,
    has_epochs,
)

MAX_WORK = 2**15 - 1
"""Maximum number of gradients in one job."""


def check_steps(caller: str, name: str, value: int | Sequence[int]) -> int | tuple[int, ...]:
    """Validate a number of gradients per job, given once or per worker, and return it.

    The error message names the class `caller` and its parameter `name`.
    """
    if isinstance(value, DefaultInt):
        return value
    if safe_ndim(value) > 1 or isinstance(value, str) or np.size(value) == 0:
        raise ArgumentTypeError(
            f"{caller}: {name} must be an integer or one integer per worker, "
            f"got {short_repr(value)}."
        )
    if safe_ndim(value) == 0:
        return check_integer(caller, name, value, minimum=1, maximum=MAX_WORK)
    per_worker = cast(Sequence[int], value)
    return tuple(check_integer(caller, name, n, minimum=1, maximum=MAX_WORK) for n in per_worker)


def broadcast_steps(caller: str, n: int | Sequence[int], n_workers: int) -> np.ndarray:
    """Broadcast `n` to an int16 array of shape (n_workers,); errors name the class `caller`."""
    if isinstance(n, tuple) and len(n) != n_workers:
        raise AsgradError(
            f"{caller}: n must have one value for each of the {n_workers} workers, got {len(n)}."
        )
    return np.broadcast_to(np.array(n, np.int16), n_workers).copy()


@track_defaults("n", "stepsize", "proximal")
@dataclass(frozen=True)
class LocalSteps(LocalOptions, Work, HasDefaults):
    """Local steps let a worker take Q optimizer steps per job and deliver its model difference.

    y_{q+1} = y_q − η g(y_q), starting from y_0 = x_read. The job delivers (y_0 − y_Q)/η, computed
    as the sum of its Q gradients. With γ = η and one job per step, the server's model moves exactly
    as the worker's did. A method that sets the number of gradients per job ignores `n`.

    Examples
    --------
    On f(x) = x²/2, each local step halves x. With γ = η, one server step equals all three.

    >>> import asgrad as ag
    >>> work = ag.work.LocalSteps(n=3, stepsize=0.5)  # or "local-steps:n=3,stepsize=0.5"
    >>> problem = ag.Problem(gradient=lambda x: x, loss=lambda x: x @ x / 2, x0=[1.0], n_workers=1)
    >>> trace = ag.simulate(("sync", work), "fixed", n_workers=1, steps=1)
    >>> ag.replay(trace, problem, 0.5).models[:, 0].tolist()
    [0.125]

    Parameters
    ----------
    n : int >= 1, or a sequence with one value per worker
        Local steps per job, Q; at most 32767.
    stepsize : float >= 0
        Local stepsize η. With 0, all gradients are computed at x_read, as in one large batch.
    pseudo_gradient : bool
        Deliver the model difference Δ = y_0 − y_Q instead of Δ/η. The run's stepsize γ is then the
        server (outer) learning rate of federated learning papers, and γ = 1 averages the models.
    proximal : float >= 0
        Coefficient μ of FedProx's term μ (y_q − y_0), which is added to each local gradient.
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
    optimizer : "sgd", "adam" or callable
        With "adam", each worker runs `torch.optim.AdamW` and keeps its moments between jobs, as in
        DiLoCo. Its directions replace the gradients in the sum. `weight_decay` is then decoupled,
        and `momentum` is rejected. A canceled job leaves the moments unchanged, and an outage
        resets them. This state takes three model-sized vectors per worker. A function
        ``build(module, lr)`` gives each worker a `torch.optim` optimizer with such a state.
    adam_decay : float in [0, 1)
        AdamW's β₂. Its β₁ is 0.9, and its ε is 1e-8.
    inner_schedule, inner_clip, inner_accumulate : optional
        The options `schedule`, `clip` and `accumulate` of `ag.Clients`.

    References
    ----------
    FedBuff, arXiv 2106.06639, with Q local steps. Deviations: none.
    """

    n: int | Sequence[int] = DefaultInt(10)
    stepsize: float = DefaultFloat(0.01)
    pseudo_gradient: bool = field(default=False, kw_only=True)
    proximal: float = field(default=0.0, kw_only=True)
    epochs: int | None = field(default=None, kw_only=True)
    momentum: float = field(default=0.0, kw_only=True)
    weight_decay: float = field(default=0.0, kw_only=True)
    stepsize_decay: float = field(default=1.0, kw_only=True)
    decay_trips: int | None = field(default=None, kw_only=True)
    drop_last: bool = field(default=False, kw_only=True)
    optimizer: str | Callable[[Any, float], Any] = field(default="sgd", kw_only=True)
    adam_decay: float = field(default=ADAM_DECAY, kw_only=True)
    inner_schedule: str | None = field(default=None, kw_only=True)
    inner_clip: float | None = field(default=None, kw_only=True)
    inner_accumulate: int | None = field(default=None, kw_only=True)

    name: ClassVar[str] = "local-steps"
    reference: ClassVar[str] = "arXiv 2106.06639"

    def __post_init__(self) -> None:
        caller = type(self).__name__
        object.__setattr__(self, "optimizer", name_function(self.optimizer))
        check_flag(caller, "pseudo_gradient", self.pseudo_gradient)
        may_be_zero = not (self.pseudo_gradient or self._keeps_moments)
        check_positive(caller, "stepsize", self.stepsize, zero=may_be_zero)
        check_positive(caller, "proximal", self.proximal, zero=True)
        object.__setattr__(self, "n", check_steps(caller, "n", get_marked(self, "n")))
        self._check_options(caller)
        check_optimizer(caller, self.optimizer, self.momentum, self.adam_decay, self.weight_decay)
        if self.inner_schedule is not None:
            text = check_schedule(caller, "inner_schedule", self.inner_schedule)
            object.__setattr__(self, "inner_schedule", text)
        if self.inner_clip is not None:
            check_positive(caller, "inner_clip", self.inner_clip)
        if self.inner_accumulate is not None:
            most = MAX_WORK // int(np.max(self.n))
            check_integer(
                caller, "inner_accumulate", self.inner_accumulate, minimum=1, maximum=most
            )

    def gradients(self, n_workers: int) -> np.ndarray:
        """Return each worker's gradients per job, int16 of shape (n_workers,)."""
        if has_epochs(self):
            return self._get_epoch_steps(n_workers)
        return broadcast_steps(type(self).__name__, self.n, n_workers) * (
            self.inner_accumulate or 1
        )

    @property
    def local_stepsize(self) -> float:
        """Stepsize η of the local steps."""
        return float(self.stepsize)

    @property
    def adam(self) -> tuple[float, ...]:
        """(β₁, β₂, ε, λ) if the local steps use AdamW; an empty tuple for SGD."""
        if self.optimizer != "adam":
            return ()
        return 0.9, self.adam_decay, 1e-8, self.weight_decay

    @property
    def _keeps_moments(self) -> bool:
        return self.optimizer != "sgd"

    @property
    def _inner_options(self) -> InnerOptions:
        accumulate, clip = self.inner_accumulate or 1, self.inner_clip or 0.0
        return InnerOptions(accumulate, clip, self.inner_schedule or "")

    @property
    def _build(self) -> NamedFunction | None:
        return self.optimizer if isinstance(self.optimizer, NamedFunction) else None
