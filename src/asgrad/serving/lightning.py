"""The callback that makes a Lightning `Trainer` a worker of a served run."""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

from asgrad.errors import AsgradError
from asgrad.serving._trainers.trainer_callback import JoinCallbackBase
from asgrad.serving._worker.process_group import find_wrappers

if TYPE_CHECKING:
    from lightning.pytorch import LightningModule, Trainer
    from lightning.pytorch.utilities.types import STEP_OUTPUT, LRSchedulerConfig

# Lightning is published under two names, and a trainer accepts only callbacks of its own package.
if "pytorch_lightning" in sys.modules and "lightning.pytorch" not in sys.modules:
    from pytorch_lightning import Callback
else:
    try:
        from lightning.pytorch import Callback
    except ImportError:
        from pytorch_lightning import Callback

_SAVING_HOOKS = (
    "on_train_batch_end", "on_train_epoch_end", "on_validation_end", "on_train_end", "on_exception"
)  # fmt: skip


class JoinCallback(JoinCallbackBase, Callback):
    """Joins a run for the duration of `Trainer.fit`, and stops training when the run is over.

    The trainer's length is the budget of all workers together, and its schedule follows the run's
    progress. Every worker ends with the final model, and only the leader writes checkpoints. All
    processes of a trainer that uses DDP form one worker.

    The loss that `training_step` returns is recorded.

    Parameters
    ----------
    **options
        Keyword arguments of `asgrad.join`. `total_steps` replaces the trainer's length as the
        budget. With ``total_steps=None``, the trainer keeps its own length, schedule and
        checkpoints, and does not wait for the final model.

    Attributes
    ----------
    worker : Worker or None
        The worker, once fitting has started.
    """

    _saved_position = 0

    def state_dict(self) -> dict[str, Any]:
        """Return the position in the shared schedule; `global_step` counts one worker's steps."""
        return {"position": self._get_position()} if self._n_steps else {}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore the position in the shared schedule from a checkpoint."""
        self._saved_position = state_dict["position"]

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Join the run."""
        group = None
        if trainer.world_size > 1:
            if not (wrappers := find_wrappers(trainer.strategy.model)):
                raise AsgradError(
                    "JoinCallback: the processes of a worker must use DDP, got "
                    f"{type(trainer.strategy).__name__}; pass strategy='ddp' to the Trainer."
                )
            group = wrappers[0].process_group
        self._join(
            pl_module, trainer.optimizers, reseed_now=False, samples_per_step=0, process_group=group
        )

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Reseed, and share the budget and the schedule.

        The data hooks have run by now, so a seeded split is equal on all workers.
        """
        self._link.reseed()
        position = self._saved_position or trainer.global_step // len(trainer.optimizers or [0])
        self._share_budget(_count_steps(trainer), position)
        self._saved_position = 0
        hook = type(pl_module).lr_scheduler_step
        if pl_module.automatic_optimization and hook.__qualname__.startswith("LightningModule."):
            for config in trainer.lr_scheduler_configs:
                if config.interval == "step" or math.isfinite(trainer.num_training_batches):
                    self._follow(config.scheduler, _make_step_count(trainer, config))
        for checkpoint in trainer.checkpoint_callbacks:
            for name in _SAVING_HOOKS:
                method = partial(getattr(type(checkpoint), name), checkpoint)
                setattr(checkpoint, name, partial(self._call_if_writer, method))

    def _call_if_writer(self, hook: Callable[..., None], *arguments: object) -> None:
        if self._may_write:
            hook(*arguments)

    def on_train_epoch_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Reseed the samplers that Lightning has just created for reloaded data."""
        is_reloaded = trainer.reload_dataloaders_every_n_epochs and trainer.current_epoch
        if is_reloaded and self.worker is not None:
            self._link.reseed_samplers()

    def on_train_batch_start(
        self, trainer: Trainer, pl_module: LightningModule, batch: object, index: int
    ) -> None:
        """Count the batch's samples; a forward hook would miss steps that never call `forward`."""
        if self.worker is not None:
            self._link.observe_batch(batch, "samples_per_step" not in self._options)

    def on_train_batch_end(
        self,
        trainer: Trainer,
        pl_module: LightningModule,
        outputs: STEP_OUTPUT,
        batch: object,
        index: int,
    ) -> None:
        """Record the loss, step the schedule, and stop training if the run is over."""
        assert self.worker is not None
        loss = outputs.get("loss") if isinstance(outputs, Mapping) else outputs
        if loss is not None:  # Lightning has divided it by the number of accumulated batches
            self.worker.log(loss=loss * trainer.accumulate_grad_batches)
        is_last_batch = trainer.is_last_batch and trainer.current_epoch + 1 == trainer.max_epochs
        if is_last_batch or 0 <= trainer.max_steps <= trainer.global_step:
            self._wait()  # before the last validation and checkpoint
        self._step_schedulers()
        trainer.should_stop = trainer.should_stop or self.worker.done

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Load the final model and leave the run."""
        self._wait()
        self._leave()

    def on_fit_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Give the checkpoint callbacks their own hooks back."""
        for checkpoint in trainer.checkpoint_callbacks:
            for name in _SAVING_HOOKS:
                vars(checkpoint).pop(name, None)
        self._leave()  # on_train_end is skipped if there is nothing to train

    def on_exception(
        self, trainer: Trainer, pl_module: LightningModule, exception: BaseException
    ) -> None:
        """Leave the run without sending an update."""
        self._leave(exception)


def _count_steps(trainer: Trainer) -> int:
    """Return the number of iterations that the trainer would run alone, or 0 if it is unknown."""
    n_steps = trainer.estimated_stepping_batches
    if trainer.max_steps > 0:  # it counts the step of every optimizer
        n_steps = min(n_steps, math.ceil(trainer.max_steps / len(trainer.optimizers or [0])))
    return int(n_steps) if 0 < n_steps < math.inf else 0


def _make_step_count(trainer: Trainer, config: LRSchedulerConfig) -> Callable[[int], int]:
    """Return a function that counts Lightning's steps of a scheduler in so many optimizer steps."""
    n_batches, group = trainer.num_training_batches, trainer.accumulate_grad_batches
    # Lightning applies a step frequency to the batch index, which restarts in every epoch.
    period = math.lcm(group, config.frequency) // group
    if not math.isfinite(n_batches):
        return lambda n_steps: n_steps // period
    n_full, n_left = divmod(int(n_batches), group)
    per_epoch = n_full // period + (n_left > 0 and n_batches % config.frequency == 0)

    def count(n_steps: int) -> int:
        n_epochs, n_more = divmod(n_steps, n_full + (n_left > 0))
        if config.interval == "epoch":
            return int(n_epochs // config.frequency)
        return int(n_epochs * per_epoch + n_more // period)

    return count
