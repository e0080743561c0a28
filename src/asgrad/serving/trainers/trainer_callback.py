"""The code that the Hugging Face and Lightning callbacks share: a trainer's part in a run."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any

from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from asgrad.errors import check_integer
from asgrad.serving.messages import Shortfall, StepBudget
from asgrad.serving.trainers.shared_order import share_order
from asgrad.serving.worker.joining import join
from asgrad.serving.worker.reseeding import derive_seed, reseed_own_seeds
from asgrad.serving.worker.schedule import FollowingScheduler, move_schedulers
from asgrad.serving.worker.worker import TrainerLink, Worker

if TYPE_CHECKING:
    from torch.nn import Module
    from torch.optim import Optimizer


class JoinCallbackBase:
    """Base class of trainer callbacks, which enter and exit `join` in separate hooks.

    Parameters
    ----------
    **options
        Keyword arguments of `asgrad.join`.
    """

    _link: TrainerLink
    """Exists once `worker` does."""

    def __init__(self, **options: Any):
        self._is_independent = options.get("total_steps", 0) is None
        """Whether the trainer keeps its own budget, schedule and checkpoints."""
        self._total_steps: int | None = options.pop("total_steps", None)
        if self._total_steps is not None:
            check_integer("JoinCallback", "total_steps", self._total_steps, minimum=1)
        self._options = options
        self.worker: Worker | None = None
        self._is_joined = False
        self._is_late = False
        self._n_steps = 0
        """The length of the trainer's schedule in optimizer steps, or 0 if it is not shared."""
        self._schedules: list[tuple[FollowingScheduler, Callable[[int], int]]] = []
        self._samplers = ExitStack()

    @property
    def _may_write(self) -> bool:
        """Whether this worker writes the trainer's checkpoints."""
        return self._is_independent or self.worker is None or self.worker.is_leader

    @property
    def _is_budget_spent(self) -> bool:
        """Whether further steps would be discarded, while the server saves the final model."""
        return self._n_steps > 0 and self._link.run.progress >= 1

    def _join(
        self, model: Module, optimizers: list[Optimizer], reseed_now: bool, **defaults: Any
    ) -> None:
        """Join the run. The user's options override the `defaults` for `asgrad.join`."""
        worker = join(model, optimizers, **(defaults | self._options))
        self._link = TrainerLink(worker, reseed_now)
        self.worker = worker
        self._is_joined = True
        self._is_late = self._link.run.done
        self._n_steps = 0

    def _share_budget(self, n_steps: int, position: int, data_seed: int) -> None:
        """Make the trainer's `n_steps` (0 if unknown) the budget of the run.

        `position` is the step of the schedule at which a checkpoint has resumed the trainer.
        """
        total_steps = self._total_steps or n_steps
        n_steps = n_steps or total_steps
        if total_steps and not self._is_independent:
            steps_done = position * total_steps // n_steps
            self._link.propose_budget(StepBudget(total_steps, steps_done, abs(data_seed)))
            self._n_steps = n_steps if self._link.run.status.progress_per_step else 0

    def _share_order(self, loader: object, n_processes: int, epoch: int, has_place: bool) -> None:
        """Let the trainers that share a budget read different parts of one order of the data.

        `has_place` says that the trainer skips the batches before its checkpoint.
        """
        link = self._link
        if link.may_reseed:
            reseed_own_seeds(loader, link.run.seed_key, n_processes)
        if not (self._n_steps and link.may_reseed):
            return
        variable = os.environ.get("ASGRAD_WORKERS", "")
        n_expected = int(variable) if variable.isdecimal() else 0

        def get_part() -> tuple[int, int]:
            index = link.run.index
            return index, max(n_expected, link.run.status.n_workers, index + 1)

        seed = link.run.status.data_seed
        is_replacement = link.run.seed_key >= get_part()[1]
        if is_replacement and not has_place:  # it would repeat the batches of its predecessor
            seed = derive_seed(seed, link.run.seed_key)
        self._samplers.enter_context(share_order(loader, n_processes, seed, epoch, get_part))

    def _follow(self, scheduler: object, count_steps: Callable[[int], int] = int) -> None:
        """Put a scheduler on the run's progress, unless it reacts to a metric.

        `count_steps` returns how often the trainer alone steps it in a number of optimizer steps.
        """
        scheduler = getattr(scheduler, "scheduler", scheduler)  # Accelerate's wrapper
        is_plateau = isinstance(scheduler, ReduceLROnPlateau)
        if self._n_steps and isinstance(scheduler, LRScheduler) and not is_plateau:
            n_steps = count_steps(self._n_steps) + 1
            follower = FollowingScheduler(scheduler, n_steps, self._link.observe_rate)
            self._schedules.append((follower, count_steps))
            self._step_schedulers()

    def _follow_only(self, schedulers: list[object]) -> None:
        """Release the schedulers that the trainer no longer has, because it has replaced them."""
        for schedule in list(self._schedules):
            if schedule[0].scheduler not in schedulers:
                schedule[0].release()
                self._schedules.remove(schedule)

    def _report(self, shortfalls: Iterable[Shortfall]) -> None:
        """Warn of `shortfalls`, unless this worker came too late to train at all."""
        for shortfall in () if self._is_late else shortfalls:
            self._link.report(shortfall)

    def _get_position(self) -> int:
        """Return the step of the trainer's schedule that corresponds to the run's progress."""
        assert self.worker is not None
        return int(self.worker.progress * self._n_steps + 1e-6)

    def _step_schedulers(self) -> None:
        """Bring the schedulers up to date.

        `Worker.follow` would do so inside `optimizer.step`, before a trainer logs that step's rate.
        """
        targets = [
            (follower, count_steps(self._get_position()) / (count_steps(self._n_steps) + 1))
            for follower, count_steps in self._schedules
        ]
        move_schedulers(targets)

    def _wait(self, is_early_stop: bool = False) -> None:
        """Stop training, and load the run's final model."""
        if self.worker is not None and self._is_joined and not self._is_independent:
            self.worker.wait(early_stop=is_early_stop)

    def _leave(self, error: BaseException | None = None) -> None:
        """Leave the run, if joined. The remaining progress is sent unless there is an `error`."""
        self._samplers.close()
        while self._schedules:
            self._schedules.pop()[0].release()
        if self.worker is not None and self._is_joined:
            self._is_joined = False
            self.worker.__exit__(None if error is None else type(error), error, None)
