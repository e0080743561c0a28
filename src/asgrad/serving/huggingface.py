"""The callback that makes a Hugging Face `Trainer` a worker of a served run."""

from __future__ import annotations

from typing import Any

import torch
from transformers import TrainerCallback, TrainerControl, TrainerState, TrainingArguments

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

    _is_resuming = False

    def on_train_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **objects: Any
    ) -> None:
        """Join the run, and give the data sampler a seed that differs between workers."""
        hint = "start the script without torchrun or accelerate launch"
        self._check_single_process(args.world_size, hint)
        if args.load_best_model_at_end:
            raise AsgradError(
                "JoinCallback: load_best_model_at_end would send an old checkpoint to the server "
                "as an update; turn it off."
            )
        self._leave(RuntimeError("training was restarted"))  # if the last call of train raised
        self._join(objects["model"], [objects["optimizer"]], reseed_now=True)
        self._is_resuming = state.global_step > 0
        # The trainer's sampler has a seed of its own, which is the same in every copy of a script.
        sampler = objects["train_dataloader"]
        while sampler is not None and self._options.get("reseed", True):
            if hasattr(sampler, "initial_seed"):
                sampler.initial_seed = torch.initial_seed()
            inner = getattr(sampler, "batch_sampler", None)
            sampler = getattr(sampler, "sampler", None) if inner is None else inner

    def on_step_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **objects: Any
    ) -> None:
        """Reseed again after the trainer has restored a checkpoint's generators."""
        if self.worker is not None and self._is_resuming:
            self._is_resuming = False
            self.worker._reseed(state.global_step)

    def on_step_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **objects: Any
    ) -> None:
        """Stop training if the run is over."""
        if self.worker is not None and self.worker.done:
            control.should_training_stop = True

    def on_log(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **objects: Any
    ) -> None:
        """Record the training loss."""
        if self.worker is not None and "loss" in (logs := objects.get("logs") or {}):
            self.worker.log(loss=float(logs["loss"]))

    def on_train_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **objects: Any
    ) -> None:
        """Send the remaining progress and leave the run."""
        self._leave()
