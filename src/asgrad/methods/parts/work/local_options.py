"""The options of local SGD that `LocalSteps`, `Scaffold` and `LocalEstimator` share."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from asgrad._base.defaults import get_marked, is_default
from asgrad._base.named_function import NamedFunction
from asgrad.errors import (
    AsgradError,
    check_choice,
    check_decay,
    check_flag,
    check_fraction,
    check_integer,
    check_positive,
)
from asgrad.kernels.epochs import DROP_LAST, EPOCH_DRAWS

ADAM_OPTIONS = ("optimizer", "adam_decay")
ADAM_DECAY = 0.999


class InnerOptions(NamedTuple):
    """The options of `LocalSteps` that act on every step, with neutral values for unset ones."""

    accumulate: int = 1
    clip: float = 0.0
    schedule: str = ""


class LocalOptions:
    """Mixin of the parts that have these fields. Each declares them, to keep its own order."""

    n: int | Sequence[int]
    epochs: int | None
    momentum: float
    weight_decay: float
    stepsize_decay: float
    decay_trips: int | None
    drop_last: bool
    _trips_per_step: int = 1  # see `recipes.trip_decay`
    _epoch_steps: tuple[int, ...] = ()  # per worker; see `recipes.epochs`

    @property
    def _keeps_moments(self) -> bool:
        return False

    @property
    def _inner_options(self) -> InnerOptions:
        return InnerOptions()

    @property
    def _build(self) -> NamedFunction | None:
        return None

    @property
    def _sgd_options(self) -> tuple[float, float]:
        """The momentum and the weight decay that apply to the local gradients."""
        return self.momentum, self.weight_decay

    def _check_options(self, caller: str) -> None:
        check_decay(caller, "momentum", self.momentum)
        check_positive(caller, "weight_decay", self.weight_decay, zero=True)
        decay = check_positive(caller, "stepsize_decay", self.stepsize_decay)
        check_fraction(caller, "stepsize_decay", decay)
        if self.decay_trips is not None:
            check_integer(caller, "decay_trips", self.decay_trips, minimum=1)
        check_flag(caller, "drop_last", self.drop_last)
        if has_epochs(self):
            check_integer(caller, "epochs", self.epochs, minimum=1)
            if not is_default(get_marked(self, "n")):
                raise AsgradError(f"{caller}: give either epochs or a number of steps, got both.")

    def _get_epoch_steps(self, n_workers: int) -> np.ndarray:
        if len(self._epoch_steps) != n_workers:
            raise AsgradError(
                f"{type(self).__name__}: epochs need the sizes of the workers' shards; use compare "
                "or train, pass problem= to ag.simulate, or give the number of steps n."
            )
        return np.array(self._epoch_steps, np.int16)


def check_optimizer(
    caller: str, optimizer: Any, momentum: float, adam_decay: float, weight_decay: float
) -> None:
    """Raise unless the local `optimizer` exists and has the other three options."""
    if isinstance(optimizer, NamedFunction):
        if momentum or weight_decay or adam_decay != ADAM_DECAY:
            raise AsgradError(
                f"{caller}: momentum, weight_decay and adam_decay apply to the built-in "
                f"optimizers; set them in {optimizer}."
            )
        return
    check_choice("optimizer", optimizer, ("sgd", "adam"))
    check_decay(caller, "adam_decay", adam_decay)
    if optimizer == "adam" and momentum:
        raise AsgradError(f"{caller}: momentum needs optimizer='sgd', got 'adam'; remove one.")
    if optimizer == "sgd" and adam_decay != ADAM_DECAY:
        raise AsgradError(f"{caller}: adam_decay needs optimizer='adam', got 'sgd'; set that too.")


def keeps_moments(work: object) -> bool:
    """Return True if each worker keeps the state of its local optimizer between jobs."""
    return isinstance(work, LocalOptions) and work._keeps_moments


def get_inner_options(work: object) -> InnerOptions:
    """Return the options that act on every local step."""
    return work._inner_options if isinstance(work, LocalOptions) else InnerOptions()


def get_build(work: object) -> NamedFunction | None:
    """Return the user's function that builds the workers' optimizer, if `work` has one."""
    return work._build if isinstance(work, LocalOptions) else None


def has_epochs(work: object) -> bool:
    """Return True if asgrad counts the local steps of `work` in epochs.

    A subclass that overrides `gradients` counts them itself.
    """
    if not isinstance(work, LocalOptions) or work.epochs is None:
        return False
    return bool(work.gradients.__module__.startswith("asgrad."))  # type: ignore[attr-defined]


def drops_last(work: object) -> bool:
    """Return True if the epochs of `work` omit their last, incomplete minibatch."""
    return isinstance(work, LocalOptions) and has_epochs(work) and work.drop_last


def get_first_draw(work: object) -> int:
    """Return the offset of the draws, which tells a problem how to form the minibatches."""
    return EPOCH_DRAWS * has_epochs(work) + DROP_LAST * drops_last(work)


def get_step_decay(work: LocalOptions) -> float:
    """Return the factor by which the local stepsize shrinks per step of the server."""
    decay, trips = work.stepsize_decay, work.decay_trips
    return decay if trips is None else decay ** (work._trips_per_step / trips)


def get_local_options(work: object) -> tuple[float, float, float, float]:
    """Return the offset of the draws, the stepsize decay, the momentum and the weight decay."""
    if not isinstance(work, LocalOptions):
        return 0, 1.0, 0.0, 0.0
    return get_first_draw(work), get_step_decay(work), *work._sgd_options


def has_local_options(work: object) -> bool:
    """Return True if `work` has epochs, momentum, weight decay, a decay or inner options."""
    has_inner = get_inner_options(work) != InnerOptions() or get_build(work) is not None
    return has_inner or get_local_options(work) != get_local_options(None)
