"""The callback that makes a Hugging Face `Trainer` a worker of a served run."""

from __future__ import annotations

from typing import Any

import torch
from transformers import TrainerCallback

from asgrad.errors import AsgradError
from asgrad.serving.trainer_callback import JoinCallbackBase


class JoinCallback(JoinCallbackBase, TrainerCallback):
    """Joins a run for the duration of `Trainer.train`, and stops training when the run is over.

    Each worker shuffles the data differently, and the loss that the trainer logs is recorded.

    Parameters
    ----------
    **options
        Keyword arguments of `asgrad.join`.

    Attributes
    ----------
    worker : Worker or None
        The worker, once training has started.
    """

    def on_train_begin(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        """Join the run, and give the data sampler a seed that differs between workers."""
        hint = "start the script without torchrun or accelerate launch"
        self._check_single_process(args.world_size, hint)
        if args.load_best_model_at_end:
            raise AsgradError(
                "JoinCallback: load_best_model_at_end would send an old checkpoint to the server "
                "as an update; turn it off."
            )
        if self.worker is not None and not self.worker.done:  # the last call of train raised
            self._leave(RuntimeError("training was restarted"))
        self._join(objects["model"], objects["optimizer"])
        # The trainer's sampler has a seed of its own, which is the same in every copy of a script.
        sampler = objects["train_dataloader"]
        while sampler is not None and self._options.get("reseed", True):
            if hasattr(sampler, "initial_seed"):
                sampler.initial_seed = torch.initial_seed()
            inner = getattr(sampler, "batch_sampler", None)
            sampler = getattr(sampler, "sampler", None) if inner is None else inner

    def on_step_end(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        """Stop training if the run is over."""
        if self.worker is not None and self.worker.done:
            control.should_training_stop = True

    def on_log(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        """Record the training loss."""
        if self.worker is not None and "loss" in (logs := objects.get("logs") or {}):
            self.worker.log(loss=float(logs["loss"]))

    def on_train_end(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        """Send the remaining progress and leave the run."""
        self._leave()
