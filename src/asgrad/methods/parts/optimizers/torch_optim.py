"""A user's `torch.optim` optimizer on the server. This module does not import PyTorch."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np

from asgrad._base.named_function import name_function
from asgrad.errors import check_callable, check_positive
from asgrad.methods.parts.optimizers.base import Optimizer


@dataclass(frozen=True)
class Torch(Optimizer):
    """Any `torch.optim` optimizer takes the server's steps, on the module of a `TorchProblem`.

    The step's direction, such as the mean of the workers' gradients, becomes the `grad` of the
    parameters. A schedule multiplies the rate of each parameter group.

    Examples
    --------
    >>> import asgrad as ag
    >>> def build(module, lr):
    ...     import torch
    ...     return torch.optim.AdamW(module.parameters(), lr, betas=(0.9, 0.95))
    >>> ag.Recipe(ag.methods.Sync(), optimizer=ag.optimizers.Torch(build, clip=1.0)).label
    'sync+torch:build=build(),clip=1.0'

    Parameters
    ----------
    build : callable
        ``build(module, lr)`` returns an optimizer for the parameters of `module`, or a list of
        optimizers and PyTorch schedulers. `lr` is the run's stepsize γ, which `compare` tunes.
    clip : float > 0, optional
        Limit on the norm of the direction, as in `torch.nn.utils.clip_grad_norm_`.

    Notes
    -----
    `build` gets a copy of the module that computes no gradients. It may freeze parameters, but
    must not unfreeze them, set weights or add hooks to the module.

    The optimizer must step without a closure. The schedulers step after each of its steps, and a
    schedule of the recipe multiplies their rates. An optimizer that has no rate, or sets it without
    a scheduler, cannot have such a schedule.

    If the optimizer has `train` and `eval`, as schedule-free ones do, it steps in training mode. On
    the server, the evaluations and the result are those after ``eval()``, except with
    ``average=True``, which averages the training points. Workers send their training points.

    The global random generators follow the run's seed in every step. Threads share them, so only
    one thread at a time steps an optimizer, unless it is one of PyTorch's own, without hooks. Any
    other optimizer also keeps a copy of the model.

    Checkpoints hold the `state`, the `param_groups`, and the attributes with numbers, tensors, or
    lists, deques and dicts of them. This includes wrapped optimizers, schedulers, and schedulers
    inside schedulers. If any other value changes, such as a counter in a closure or a private
    random generator, `train` raises an error, and `compare` warns and writes no checkpoint. Objects
    that exist outside of `build`, such as a log, are not saved, and must not affect the steps.

    On the workers of `train`, the state has a fixed size. A list there can grow to 1,000 numbers,
    so keep a longer history in a deque with `maxlen`.

    References
    ----------
    The optimizer's own. Deviations: none.
    """

    build: Callable[[Any, float], Any]
    clip: float | None = None

    name: ClassVar[str] = "torch"
    reference: ClassVar[str] = "torch.optim"
    typical_stepsize: ClassVar[float | None] = 0.004
    kernel: ClassVar[Any] = None  # see `engine.replay.tensors.server_optimizer`

    def __post_init__(self) -> None:
        object.__setattr__(self, "build", name_function(self.build))
        check_callable("Torch", "build", self.build if self.build is not None else "")
        if self.clip is not None:
            check_positive("Torch", "clip", self.clip)

    def parameters(self) -> np.ndarray:
        """Return an empty array, because this optimizer has no kernel."""
        return np.zeros(0)
