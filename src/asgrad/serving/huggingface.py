"""The callback that makes a Hugging Face `Trainer` a worker of a served run."""

from __future__ import annotations

from typing import Any

import torch
from transformers import TrainerCallback, TrainerControl, TrainerState, TrainingArguments

from asgrad.errors import AsgradError
from asgrad.serving._trainers.trainer_callback import JoinCallbackBase
from asgrad.serving._worker.reseeding import derive_seed


class JoinCallback(JoinCallbackBase, TrainerCallback):
    """Joins a run for the duration of `Trainer.train`, and stops training when the run is over.

    The trainer's length is the budget of all workers together, and its schedule follows the run's
    progress. Every worker ends with the final model, and only the leader writes checkpoints. All
    processes of a trainer that uses DDP form one worker.

    Each worker shuffles the data differently, and the loss that the trainer logs is recorded.

    Parameters
    ----------
    **options
        Keyword arguments of `asgrad.join`. `total_steps` replaces the trainer's length as the
        budget. With ``total_steps=None``, the trainer keeps its own length, schedule and
        checkpoints, and does not wait for the final model.

    Attributes
    ----------
    worker : Worker or None
        The worker, once training has started.
    """

    _is_resuming = _saves_best = False

    def on_train_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **objects: Any
    ) -> None:
        """Join the run, and give the data sampler a seed that differs between workers."""
        if args.world_size > 1 and args.distributed_state.distributed_type == "DEEPSPEED":
            raise AsgradError(
                "JoinCallback: the processes of a worker must use DDP, got DeepSpeed; turn it off."
            )
        if args.load_best_model_at_end:
            raise AsgradError(
                "JoinCallback: load_best_model_at_end would send an old checkpoint to the server "
                "as an update; turn it off."
            )
        self._leave(RuntimeError("training was restarted"))  # if the last call of train raised
        group = torch.distributed.group.WORLD if args.world_size > 1 else None
        self._join(objects["model"], [objects["optimizer"]], reseed_now=True, process_group=group)
        self._is_resuming = state.global_step > 0
        self._saves_best |= args.save_strategy == "best"
        # A checkpoint's global_step counts one worker's steps, and its scheduler those of all.
        scheduler = objects["lr_scheduler"]
        position = max(state.global_step, getattr(scheduler, "last_epoch", 0))
        self._share_budget(state.max_steps, position if self._is_resuming else 0)
        self._follow(scheduler)
        # The trainer's sampler has a seed of its own, which is the same in every copy of a script.
        sampler = objects["train_dataloader"]
        while sampler is not None and self._options.get("reseed", True):
            if hasattr(sampler, "initial_seed"):
                sampler.initial_seed = derive_seed(sampler.initial_seed, self._link.run.seed_key)
            inner = getattr(sampler, "batch_sampler", None)
            sampler = getattr(sampler, "sampler", None) if inner is None else inner

    def on_step_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **objects: Any
    ) -> None:
        """Reseed again after the trainer has restored a checkpoint's generators."""
        if self.worker is not None and self._is_resuming:
            self._is_resuming = False
            self._link.reseed(state.global_step)

    def on_step_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **objects: Any
    ) -> None:
        """Step the schedule. At the end, let the trainer evaluate and save the final model."""
        if self.worker is None:
            return
        if state.global_step >= state.max_steps:
            self._wait()
        self._step_schedulers()
        if self.worker.done:
            control.should_training_stop = True
            if not self._is_independent:  # as the trainer does at its own last step
                control.should_evaluate |= args.eval_strategy == "steps"
                control.should_save |= args.save_strategy == "steps"
        control.should_save &= self._may_write

    def on_epoch_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **objects: Any
    ) -> None:
        """Load the final model if the trainer stops early, before it saves a checkpoint."""
        if control.should_training_stop:
            self._wait()
        control.should_save &= self._may_write

    def on_evaluate(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **objects: Any
    ) -> None:
        """Let only the leader save its best model. That strategy overrides `control`."""
        if self._saves_best:
            args.save_strategy = type(args.save_strategy)("best" if self._may_write else "no")

    def on_log(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **objects: Any
    ) -> None:
        """Record the training loss."""
        if self.worker is not None and "loss" in (logs := objects.get("logs") or {}):
            self.worker.log(loss=float(logs["loss"]))

    def on_train_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **objects: Any
    ) -> None:
        """Load the final model and leave the run."""
        if self._saves_best:
            args.save_strategy = type(args.save_strategy)("best")
            self._saves_best = False
        self._wait()
        self._leave()
