"""The callback that makes a Lightning `Trainer` a worker of a served run."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any

from asgrad.serving.trainer_callback import JoinCallbackBase
from asgrad.serving.worker import find_batch_size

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

    The loss that `training_step` returns is recorded. With several optimizers, a step of the last
    one counts as the worker's step.

    Parameters
    ----------
    **options
        Keyword arguments of `asgrad.join`.

    Attributes
    ----------
    worker : Worker or None
        The worker, once fitting has started.
    """

    def on_fit_start(self, trainer: Any, pl_module: Any) -> None:
        """Join the run. This happens before the data loader draws its seed, so reseeding works."""
        self._check_single_process(trainer.world_size, "pass devices=1 to the Trainer")
        self._join(pl_module, trainer.optimizers[-1], samples_per_step=0)

    def on_train_batch_start(self, trainer: Any, pl_module: Any, batch: Any, index: int) -> None:
        """Count the batch's samples; a forward hook would miss steps that never call `forward`."""
        if self.worker is not None and "samples_per_step" not in self._options:
            self.worker.add_samples(find_batch_size(batch))

    def on_train_batch_end(
        self, trainer: Any, pl_module: Any, outputs: Any, batch: Any, index: int
    ) -> None:
        """Record the loss, and stop training if the run is over."""
        assert self.worker is not None
        loss = outputs.get("loss") if isinstance(outputs, Mapping) else outputs
        if loss is not None:  # Lightning has divided it by the number of accumulated batches
            self.worker.log(loss=loss * trainer.accumulate_grad_batches)
        trainer.should_stop = trainer.should_stop or self.worker.done

    def on_train_end(self, trainer: Any, pl_module: Any) -> None:
        """Send the remaining progress and leave the run."""
        self._leave()

    def on_exception(self, trainer: Any, pl_module: Any, exception: BaseException) -> None:
        """Leave the run without sending an update."""
        self._leave(exception)
