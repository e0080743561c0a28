"""Learning rates on the run's clock: schedulers and functions that follow it."""

from __future__ import annotations

import logging
from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from copy import deepcopy
from numbers import Real
from typing import Any
from warnings import catch_warnings, filterwarnings

from torch import Tensor
from torch.optim import Optimizer
from torch.optim.lr_scheduler import ChainedScheduler, LRScheduler, ReduceLROnPlateau, SequentialLR

from asgrad.errors import ArgumentTypeError, AsgradError, check_integer, check_positive, short_repr
from asgrad.serving.worker.state import WorkerState
from asgrad.serving.worker.tensors import is_capturing

_LOG = logging.getLogger("asgrad")
_set_class = vars(object)["__class__"].__set__  # also for an object that overrides `__class__`


class FollowingScheduler:
    """Steps a scheduler by the progress of the run, and turns its own `step` off until `release`.

    Parameters
    ----------
    scheduler, n_steps
        See `Worker.follow`.
    before_step : callable, optional
        Called before each step of the scheduler.
    """

    def __init__(
        self, scheduler: LRScheduler, n_steps: int, before_step: Callable[[], object] = lambda: None
    ):
        is_wrapped = hasattr(scheduler, "scheduler")
        while hasattr(scheduler, "scheduler"):  # Accelerate's wrapper
            scheduler = scheduler.scheduler
        if not isinstance(scheduler, LRScheduler) or isinstance(scheduler, ReduceLROnPlateau):
            raise ArgumentTypeError(
                "follow: scheduler must be a PyTorch scheduler that counts steps, or a function of "
                f"the step, got {short_repr(scheduler)}. For timm, pass scheduler.step or "
                "scheduler.step_update; otherwise compute the rate from worker.progress."
            )
        self._n_steps = check_integer("follow", "n_steps", n_steps, minimum=1)
        if is_wrapped:
            _warn_if_longer(scheduler, self._n_steps)
        self.scheduler = scheduler
        self._class = type(scheduler)
        self._n_taken = 0
        self._has_been_checked = False
        self._before_step = before_step
        # An attribute of the instance would end up in its state dict.
        members = {
            "step": lambda *_, **__: None,
            "__module__": self._class.__module__,
            "__class__": scheduler.__class__,  # pickle compares it with the class that it stores
            "__reduce_ex__": self._reduce,
        }
        _set_class(scheduler, type(self._class.__name__, (self._class,), members))

    def _reduce(self, protocol: int) -> object:
        """Make copies and pickles ordinary schedulers."""
        with self._use_own_class():
            return self.scheduler.__reduce_ex__(protocol)

    @contextmanager
    def _use_own_class(self) -> Iterator[None]:
        following_class = type(self.scheduler)
        self.release()
        try:
            yield
        finally:
            _set_class(self.scheduler, following_class)

    def advance(self, progress: float) -> None:
        """Step the scheduler up to the fraction `progress` of its length. It never goes back."""
        target = _get_target(progress, self._n_steps)
        position = self._get_position()
        if position < target:
            with _ignore_order_warnings():
                for _ in range(target - position):
                    self._before_step()
                    self._class.step(self.scheduler)
            self._n_taken = target

    def is_ahead(self, progress: float) -> bool:
        """Return True if the scheduler is beyond `progress`, as after the budget has grown."""
        position = self._get_position()
        is_restored = position > 0 and not self._has_been_checked
        self._has_been_checked = True
        if is_restored and not any(group["lr"] for group in self.scheduler.optimizer.param_groups):
            return True  # the rate is that of the end of a shorter schedule
        return position > _get_target(progress, self._n_steps)

    def restart(self) -> None:
        """Put the scheduler at its start. The optimizer must have its initial rates."""
        with self._use_own_class(), _ignore_order_warnings():
            _restart(self.scheduler)
        self._n_taken = 0

    def _get_position(self) -> int:
        scheduler = self.scheduler
        while isinstance(scheduler, ChainedScheduler):
            scheduler = scheduler._schedulers[0]
        return max(getattr(scheduler, "last_epoch", 0), self._n_taken)

    def release(self) -> None:
        """Let the scheduler's own `step` work again."""
        _set_class(self.scheduler, self._class)


class FollowingFunction:
    """Calls a schedule that is a function with the position of the run.

    Parameters
    ----------
    function, n_steps
        See `Worker.follow`.
    state : WorkerState
        The worker's optimizers and its view of the run.
    """

    def __init__(self, function: Callable[[int], object], n_steps: int, state: WorkerState):
        self._function = function
        self._n_steps = check_integer("follow", "n_steps", n_steps, minimum=1)
        self._state = state
        self._position = -1
        self._rates: list[float] = []
        self._has_warned = False

    def update(self) -> None:
        """Call the function if the run has moved on, or if the loop has set other rates."""
        if is_capturing():
            return
        target = _get_target(self._state.run.progress, self._n_steps)
        if target == self._position and self._rates == self._read_rates():
            return
        # A late worker passes the earlier positions too, to find the peak rate.
        for position in range(min(self._position + 1, target), target + 1):
            self._call(position)
            self._state.observe_rate()
        self._position = target
        self._rates = self._read_rates()

    def _call(self, position: int) -> None:
        """Call the function, and give its result to the groups whose rate it has not set."""
        watches = [_RateWatch(group) for group in self._get_groups()]
        result = self._function(position)
        if result is None:
            return
        rate = result.item() if isinstance(result, Tensor) and result.numel() == 1 else result
        if not isinstance(rate, Real):
            raise ArgumentTypeError(
                "follow: the function must return a learning rate, or set the rates itself and "
                f"return None, got {short_repr(result)}."
            )
        check_positive("follow", "the function's learning rate", float(rate), zero=True)
        if not self._get_groups():
            raise AsgradError(
                "follow: the function returns a learning rate, but join has no optimizer; pass it."
            )
        assigned = {id(watch.group) for watch in watches if watch.was_set}
        groups = [group for group in self._get_groups() if id(group) not in assigned]
        self._warn_if_unequal(groups)
        for group in groups:
            _set_rate(group, float(rate))

    def _warn_if_unequal(self, groups: list[dict[str, Any]]) -> None:
        if not self._has_warned and len({float(group["lr"] or 0) for group in groups}) > 1:
            self._has_warned = True
            _LOG.warning(
                "follow: the function returns one learning rate, which replaces the different "
                "rates of the parameter groups. To keep them apart, set each group's rate in the "
                "function."
            )

    def _get_groups(self) -> list[dict[str, Any]]:
        return [group for o in self._state.replica.optimizers for group in o.param_groups]

    def _read_rates(self) -> list[float]:
        return [float(group.get("lr") or 0) for group in self._get_groups()]


class _RateWatch:
    """Notices whether a parameter group's rate is set, even to the value that it has."""

    def __init__(self, group: dict[str, Any]):
        if isinstance(group.get("lr"), int | float):
            group["lr"] = group["lr"] * 1.0  # a new object, which any assignment replaces
        self.group = group
        self._rate = group.get("lr")
        self._version = getattr(self._rate, "_version", 0)  # a tensor is set in place

    @property
    def was_set(self) -> bool:
        """Whether the rate has been set since this watch was created."""
        rate = self.group.get("lr")
        return rate is not self._rate or getattr(rate, "_version", 0) != self._version


def _warn_if_longer(scheduler: LRScheduler, n_steps: int) -> None:
    """Warn if a scheduler that Accelerate has prepared states a length for several processes."""
    lengths = [getattr(scheduler, name, 0) for name in ("total_iters", "total_steps", "T_max")]
    functions = getattr(scheduler, "lr_lambdas", ())  # Transformers passes partial functions
    lengths += [getattr(f, "keywords", {}).get("num_training_steps") for f in functions]
    length = max((value for value in lengths if isinstance(value, int)), default=0)
    if length > 1.5 * n_steps:  # the processes' shares of an epoch are rounded
        _LOG.warning(
            "follow: n_steps is %d, but the scheduler has %d steps, so only its start will run. "
            "Accelerate steps it once per process; pass steps * accelerator.num_processes.",
            n_steps,
            length,
        )


def _get_target(progress: float, n_steps: int) -> int:
    # Schedulers such as OneCycleLR are undefined after their last step.
    return min(int(progress * n_steps + 1e-6), n_steps - 1)


def move_schedulers(targets: Sequence[tuple[FollowingScheduler, float]]) -> None:
    """Bring each scheduler to its fraction of progress, forward or back.

    Most schedulers compute a rate from the previous one, and several may act on one optimizer.
    So if one must go back, all start again.
    """
    ahead = [follower for follower, progress in targets if follower.is_ahead(progress)]
    if ahead:
        for follower, _ in targets:
            _reset_rates(follower.scheduler.optimizer)
        for follower, _ in targets:
            follower.restart()
    for follower, progress in targets:
        follower.advance(progress)


def _restart(scheduler: LRScheduler) -> None:
    """Repeat the initial step that the constructor of `scheduler` took."""
    if isinstance(scheduler, SequentialLR):
        scheduler.last_epoch = 0
        first = scheduler._schedulers[bisect_right(scheduler._milestones, 0)]
        for part in [*scheduler._schedulers, first]:
            _reset_rates(scheduler.optimizer)
            _restart(part)
    elif isinstance(scheduler, ChainedScheduler):
        for part in scheduler._schedulers:
            _restart(part)
    else:
        scheduler.last_epoch = -1
        scheduler._initial_step()
    scheduler._last_lr = [deepcopy(group["lr"]) for group in scheduler.optimizer.param_groups]


def _reset_rates(optimizer: Optimizer) -> None:
    for group in optimizer.param_groups:
        _set_rate(group, group.get("initial_lr", group["lr"]))


def _set_rate(group: dict[str, Any], rate: float | Tensor) -> None:
    if isinstance(group["lr"], Tensor):  # a captured graph reads this tensor
        group["lr"].fill_(rate)
    else:
        group["lr"] = rate


@contextmanager
def _ignore_order_warnings() -> Iterator[None]:
    """Let a late worker's scheduler catch up before its optimizer's first step."""
    with catch_warnings():
        filterwarnings("ignore", r".*`(lr_scheduler|optimizer)\.step\(\)`")
        yield
