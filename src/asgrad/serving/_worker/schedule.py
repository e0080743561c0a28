"""Learning rates on the run's clock: schedulers that follow it, and the decay of updates."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from warnings import catch_warnings, filterwarnings

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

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
        self._scheduler = scheduler
        self._class = type(scheduler)
        self._n_taken = 0
        self._before_step = before_step
        # An attribute of the instance would end up in its state dict.
        members = {"step": lambda *_, **__: None, "__module__": self._class.__module__}
        scheduler.__class__ = type(self._class.__name__, (self._class,), members)

    def advance(self, progress: float) -> None:
        """Step the scheduler up to the fraction `progress` of its length. It never goes back."""
        # Schedulers such as OneCycleLR are undefined after their last step.
        target = min(int(progress * self._n_steps + 1e-6), self._n_steps - 1)
        position = max(getattr(self._scheduler, "last_epoch", 0), self._n_taken)
        if position < target:
            with catch_warnings():  # a late worker catches up before its optimizer's first step
                filterwarnings("ignore", r".*`(lr_scheduler|optimizer)\.step\(\)`")
                for _ in range(target - position):
                    self._before_step()
                    self._class.step(self._scheduler)
            self._n_taken = target

    def release(self) -> None:
        """Let the scheduler's own `step` work again."""
        self._scheduler.__class__ = self._class


class RateTracker:
    """Follows a loop's learning rate, so that the decay of updates does not add to its own."""

    def __init__(self) -> None:
        self._peak = 0.0

    def observe(self, optimizers: Sequence[Optimizer]) -> float:
        """Return the current rate. A late worker finds the peak while its schedule catches up."""
        rate = sum(float(group.get("lr") or 0) for o in optimizers for group in o.param_groups)
        self._peak = max(self._peak, rate)
        return rate

    def top_up(self, decay: float, optimizers: Sequence[Optimizer]) -> float:
        """Return the factor that brings the current rate down to `decay` times its peak, or 1."""
        rate = self.observe(optimizers)
        return min(1.0, decay * self._peak / rate) if rate > 0 else decay
