"""The callback that makes a Lightning `Trainer` a worker of a served run."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import TYPE_CHECKING

from asgrad.serving.trainer_callback import JoinCallbackBase

if TYPE_CHECKING:
    from lightning.pytorch import LightningModule, Trainer
    from lightning.pytorch.utilities.types import STEP_OUTPUT

# Lightning is published under two names, and a trainer accepts only callbacks of its own package.
if "pytorch_lightning" in sys.modules and "lightning.pytorch" not in sys.modules:
    from pytorch_lightning import Callback
else:
    try:
        from lightning.pytorch import Callback
    except ImportError:
        from pytorch_lightning import Callback


class JoinCallback(JoinCallbackBase, Callback):
    """Joins a run for the duration of `Trainer.fit`, and stops training when the run is over.

    The loss that `training_step` returns is recorded.

    Parameters
    ----------
    **options
        Keyword arguments of `asgrad.join`.

    Attributes
    ----------
    worker : Worker or None
        The worker, once fitting has started.
    """

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Join the run."""
        self._check_single_process(trainer.world_size, "pass devices=1 to the Trainer")
        self._join(pl_module, trainer.optimizers, reseed_now=False, samples_per_step=0)

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Reseed. The data hooks have run by now, so a seeded split is equal on all workers."""
        assert self.worker is not None
        self.worker._reseed()

    def on_train_batch_start(
        self, trainer: Trainer, pl_module: LightningModule, batch: object, index: int
    ) -> None:
        """Count the batch's samples; a forward hook would miss steps that never call `forward`."""
        if self.worker is not None:
            self.worker._observe_batch(batch, "samples_per_step" not in self._options)

    def on_train_batch_end(
        self,
        trainer: Trainer,
        pl_module: LightningModule,
        outputs: STEP_OUTPUT,
        batch: object,
        index: int,
    ) -> None:
        """Record the loss, and stop training if the run is over."""
        assert self.worker is not None
        loss = outputs.get("loss") if isinstance(outputs, Mapping) else outputs
        if loss is not None:  # Lightning has divided it by the number of accumulated batches
            self.worker.log(loss=loss * trainer.accumulate_grad_batches)
        trainer.should_stop = trainer.should_stop or self.worker.done

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Send the remaining progress and leave the run."""
        self._leave()

    def on_exception(
        self, trainer: Trainer, pl_module: LightningModule, exception: BaseException
    ) -> None:
        """Leave the run without sending an update."""
        self._leave(exception)
