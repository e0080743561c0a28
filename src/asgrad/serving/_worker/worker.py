"""What a training loop sees of a served run: its steps, samples, schedule and end."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from types import TracebackType
from typing import TYPE_CHECKING, Self

from asgrad.errors import AsgradError, as_number
from asgrad.serving import messages
from asgrad.serving._worker.job_exchange import JobExchange, JoinOptions
from asgrad.serving._worker.worker_endpoint import Disconnected
from asgrad.serving.messages import Assignment

if TYPE_CHECKING:
    from torch import Tensor
    from torch.nn import Module
    from torch.optim import Optimizer
    from torch.optim.lr_scheduler import LRScheduler


_LOG = logging.getLogger("asgrad")
_MAX_LATE_STEPS = 20  # steps after the end of the run that are discarded without a warning


class Worker(JobExchange):
    """A training loop's membership in a run. Create it with `join`.

    When the `with` block ends normally, the remaining progress is sent, and the model is set to the
    server's newest one. That is the final model only if `done` is set; see `wait`.

    Parameters
    ----------
    model
        See `join`.
    optimizer
        The list of the optimizers given to `join`.
    options
        The validated keyword arguments of `join`.

    Attributes
    ----------
    index : int
        The worker's index, from 0. It is unique among the present workers. Under `launch` it is the
        copy's rank; otherwise it may change after a reconnection.
    server_step : int
        The number of server steps in the model that was last loaded.
    """

    _reseeds_on_entry = True
    """False if a trainer's callback calls `_reseed` later."""
    _n_processes = 1

    def __init__(self, model: Module, optimizer: Sequence[Optimizer], options: JoinOptions):
        from asgrad.serving._worker.step_counter import StepCounter

        super().__init__(model, optimizer, options)
        self._counter = StepCounter(self._replica, optimizer, self._advance)
        self._model = model
        self._cleanup = ExitStack()
        self._has_entered = self._has_stepped = False
        self._n_late_steps = 0

    @property
    def done(self) -> bool:
        """Whether the run has ended and the model is its final one.

        Read it between iterations. If the model keeps changing between reads without a counted
        step, as under a CUDA graph, each such read counts one.
        """
        if self._has_entered and not (self._done or self._has_left):
            self._counter.poll()
        return self._done

    @done.setter
    def done(self, value: bool) -> None:
        self._done = value

    @property
    def progress(self) -> float:
        """The spent fraction of the run's budget, from 0 to 1. Without a budget it stays 0."""
        return self._progress

    @property
    def is_leader(self) -> bool:
        """Whether this is the one worker that should write files, such as checkpoints.

        That is the worker that has been present longest. Another takes over when it leaves.
        """
        return self._status.is_leader

    def follow(self, scheduler: LRScheduler, n_steps: int) -> None:
        """Put a learning-rate scheduler on the run's `progress`, so that all workers share it.

        Until the block ends, the loop's own calls of ``scheduler.step()`` have no effect.

        Parameters
        ----------
        scheduler : torch.optim.lr_scheduler.LRScheduler
            Any scheduler that counts steps or epochs.
        n_steps : int >= 1
            The length of its schedule, which is stretched over the whole run.

        Raises
        ------
        AsgradError
            If the run has no budget.
        """
        from asgrad.serving._worker.schedule import FollowingScheduler

        self._check_joined("follow")
        if not (self._status.has_budget or self._done):
            raise AsgradError(
                "follow: the run must have a budget. Pass total_steps to join, or give the server "
                "--until-time, --steps or --samples."
            )
        self._schedulers.append(FollowingScheduler(scheduler, n_steps, self._observe_rate))
        self._cleanup.callback(self._schedulers[-1].release)
        self._update_progress()

    def wait(self) -> None:
        """Send the remaining progress, stop training, and wait for the run's final model.

        Afterwards `done` is set. If all present workers wait, the run ends.
        """
        self._check_joined("wait")
        self._finish()
        self._is_waiting = True
        try:
            if not self._done and self._endpoint is not None:
                self._endpoint.send(messages.Finished())
                self._start_next_job(may_overlap=False)
        except Disconnected:
            self._reconnect()

    def _check_joined(self, method: str) -> None:
        if not self._has_entered or (self._has_left and method != "step"):
            raise AsgradError(
                f"join: {method}() must be called inside `with ag.join(...) as worker`."
            )

    def __enter__(self) -> Self:
        """Connect to the server and load its model."""
        from asgrad.elastic.hooks import Hook  # keeps this worker out of copies of the model

        if self._has_entered or self._has_left:
            raise AsgradError("join: a worker can be entered only once; call join again.")
        with ExitStack() as cleanup:
            self._connect(cleanup)
            self._has_entered = True
            self._counter.start()
            cleanup.callback(self._counter.stop)
            cleanup.callback(self._data.close)
            observer = Hook(self._observe_forward)
            cleanup.enter_context(self._model.register_forward_pre_hook(observer, with_kwargs=True))
            self._cleanup = cleanup
            if self._reseeds_on_entry:
                self._reseed()
            self._cleanup = cleanup.pop_all()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        """Send the remaining progress unless the loop raised, and leave the run."""
        try:
            if error is None:
                self._finish()
        finally:
            self._cleanup.__exit__(kind, error, traceback)

    def step(self) -> None:
        """Count one update of the model, and synchronize with the server if that is due.

        Steps of the optimizers given to `join` are counted without this call, and never twice.
        """
        self._check_joined("step")
        self._counter.count_explicit_step()

    def _advance(self, n_steps: int) -> None:
        """Count the steps of an iteration, and synchronize with the server if that is due."""
        assert self._endpoint is not None
        if self._has_left:
            return
        if self._done:
            self._n_late_steps += n_steps
            self._replica.restore()
            return
        self._add_steps(n_steps)
        self._replica.check_step()
        try:
            if not self._has_stepped:
                self._has_stepped = True
                self._reseed_after_first_step()
            elif not self._data.has_digest:
                self._data.observe(self._replica.get_update_tensors())
            if digest := self._data.take_digest():
                self._endpoint.send(messages.FirstBatch(digest))
            self._exchange_if_due()
        except Disconnected:
            _LOG.warning("join: lost the connection to the server; reconnecting")
            self._reconnect()
        self._update_progress()

    def add_samples(self, n_samples: int) -> None:
        """Count training samples, for the statistics and for weighting updates by samples.

        Parameters
        ----------
        n_samples : int
            The size of a batch.
        """
        self._samples += n_samples

    def log(self, **metrics: float | Tensor) -> None:
        """Record metrics, as in ``worker.log(loss=loss)``.

        The run stores the mean of each metric per server step. Tensors are read only when an update
        is sent, so logging does not wait for a GPU.

        Parameters
        ----------
        **metrics : float or torch.Tensor
            Scalars by name. "step" and "time" are stored as "train_step" and "train_time".
        """
        for name, value in () if self._done or self._has_left else metrics.items():
            if hasattr(value, "detach") and hasattr(value, "numel") and value.numel() == 1:
                self._metrics[name].append(value.detach())
            else:
                self._metrics[name].append(as_number("log", name, value))

    def _observe_forward(self, module: Module, arguments: tuple, keywords: Mapping) -> None:
        """Observe the batch of a forward pass in training mode (a forward pre-hook)."""
        import torch

        if module.training and torch.is_grad_enabled() and not torch.compiler.is_compiling():
            if not self._has_stepped:
                from asgrad.serving._worker.process_group import check_running_wrapper

                check_running_wrapper(self._n_processes)
            self._observe_batch([arguments, keywords], self._options.samples_per_step is None)

    def _observe_batch(self, batch: object, count_samples: bool) -> None:
        from asgrad.serving._worker.batches import find_batch_size

        if self._has_stepped:  # earlier batches may be dummies, or precede the reseeding
            self._data.observe(batch)
        if count_samples:
            self.add_samples(find_batch_size(batch))

    def _reseed(self, resumed_step: int | None = None) -> None:
        """Seed PyTorch and the loaders by this worker's admission, whose number is unique.

        With `resumed_step`, seed only PyTorch, whose state a checkpoint has just restored.
        """
        from asgrad.serving._worker import reseeding

        if self._done or not self._options.reseed:
            return
        key = self._seed_key
        if resumed_step is None:
            self._cleanup.enter_context(reseeding.reseed_except_splits(key))
            reseeding.reseed_loaders(key)
        else:
            reseeding.reseed_torch(key, resumed_step)

    def _reseed_after_first_step(self) -> None:
        """Reseed NumPy and Python. Until now they may have drawn a split, which must be equal."""
        from asgrad.serving._worker.reseeding import reseed_numpy_and_python

        if self._options.reseed:
            reseed_numpy_and_python(self._seed_key)

    def _finish(self) -> None:
        """Send the steps taken since the last update, and load the model that contains them."""
        if self._n_late_steps > _MAX_LATE_STEPS:
            _LOG.warning(
                "join: %d steps were taken after the run had ended, and the model is reset to the "
                "run's final one. End the loop when worker.done is set.",
                self._n_late_steps,
            )
            self._n_late_steps = 0
        try:
            if not self._done and not self._count_remaining_changes():
                return
            self._exchange_last_update()
        except Disconnected:
            _LOG.warning(
                "join: the server did not answer the last update, so it may be missing from the "
                "run. The model keeps this worker's own progress."
            )
        else:
            self._replica.restore()

    def _count_remaining_changes(self) -> bool:
        """Count the changes that no step has reported; return False if it is too late to send them.

        That is so if the loop never reported a step, and the run has ended in the meantime.
        """
        assert self._endpoint is not None
        self._add_steps(self._counter.take_unreported())
        if not self._steps and self._replica.has_changed():
            self._add_steps(1)
        while self._steps and not self._has_stepped and self._endpoint.has_message:
            message = self._endpoint.receive()
            if isinstance(message, Assignment) and (message.is_final or message.canceled):
                _LOG.warning(
                    "join: the loop reported no step in time, so its training is missing from the "
                    "run; the model keeps it. Call worker.step() after each update."
                )
                return False
            self._handle(message)
        return True
