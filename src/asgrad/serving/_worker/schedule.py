"""Learning rates on the run's clock: schedulers that follow it, and the decay of updates."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from copy import deepcopy
from warnings import catch_warnings, filterwarnings

from torch import Tensor
from torch.optim import Optimizer
from torch.optim.lr_scheduler import ChainedScheduler, LRScheduler, ReduceLROnPlateau, SequentialLR

from asgrad.errors import ArgumentTypeError, check_integer, short_repr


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
        while hasattr(scheduler, "scheduler"):  # Accelerate's wrapper
            scheduler = scheduler.scheduler
        if not isinstance(scheduler, LRScheduler) or isinstance(scheduler, ReduceLROnPlateau):
            raise ArgumentTypeError(
                "follow: scheduler must be a PyTorch scheduler that counts steps, got "
                f"{short_repr(scheduler)}."
            )
        self._n_steps = check_integer("follow", "n_steps", n_steps, minimum=1)
        self.scheduler = scheduler
        self._class = type(scheduler)
        self._n_taken = 0
        self._has_been_checked = False
        self._before_step = before_step
        # An attribute of the instance would end up in its state dict.
        members = {"step": lambda *_, **__: None, "__module__": self._class.__module__}
        scheduler.__class__ = type(self._class.__name__, (self._class,), members)

    def advance(self, progress: float) -> None:
        """Step the scheduler up to the fraction `progress` of its length. It never goes back."""
        target = self._get_target(progress)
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
        return position > self._get_target(progress)

    def restart(self) -> None:
        """Put the scheduler at its start. The optimizer must have its initial rates."""
        following_class = type(self.scheduler)
        self.scheduler.__class__ = self._class
        with _ignore_order_warnings():
            _restart(self.scheduler)
        self.scheduler.__class__ = following_class
        self._n_taken = 0

    def _get_target(self, progress: float) -> int:
        # Schedulers such as OneCycleLR are undefined after their last step.
        return min(int(progress * self._n_steps + 1e-6), self._n_steps - 1)

    def _get_position(self) -> int:
        scheduler = self.scheduler
        while isinstance(scheduler, ChainedScheduler):
            scheduler = scheduler._schedulers[0]
        return max(getattr(scheduler, "last_epoch", 0), self._n_taken)

    def release(self) -> None:
        """Let the scheduler's own `step` work again."""
        self.scheduler.__class__ = self._class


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
        rate = group.get("initial_lr", group["lr"])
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


class RateTracker:
    """Follows a loop's learning rate, so that the decay of updates does not add to its own."""

    def __init__(self) -> None:
        self._peak = 0.0
        self.latest = 0.0
        """The rate that was last observed. Reading one that is a tensor waits for the device."""

    def observe(self, optimizers: Sequence[Optimizer]) -> float:
        """Return the current rate. A late worker finds the peak while its schedule catches up."""
        rate = sum(float(group.get("lr") or 0) for o in optimizers for group in o.param_groups)
        self._peak = max(self._peak, rate)
        self.latest = rate
        return rate

    def top_up(self, decay: float, optimizers: Sequence[Optimizer]) -> float:
        """Return the factor that brings the current rate down to `decay` times its peak, or 1."""
        rate = self.observe(optimizers)
        return min(1.0, decay * self._peak / rate) if rate > 0 else decay
