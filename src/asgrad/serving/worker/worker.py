"""What a training loop sees of a served run: its steps, samples, schedule and end."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from types import TracebackType
from typing import TYPE_CHECKING, Self

from asgrad.errors import AsgradError, as_number
from asgrad.serving.messages import Shortfall, StepBudget
from asgrad.serving.worker.job_exchange import JobExchange, open_exchange
from asgrad.serving.worker.loop_end import LoopEnd
from asgrad.serving.worker.state import JoinOptions, RunView, WorkerState
from asgrad.serving.worker.worker_endpoint import Disconnected

if TYPE_CHECKING:
    from torch import Tensor
    from torch.nn import Module
    from torch.optim import Optimizer
    from torch.optim.lr_scheduler import LRScheduler

    from asgrad.serving.worker.replica import Replica
    from asgrad.serving.worker.schedule import FollowingFunction, FollowingScheduler


_LOG = logging.getLogger("asgrad")


class Worker:
    """A training loop's membership in a run. Create it with `join`.

    When the `with` block ends normally, the remaining progress is sent, and the model is set to the
    server's newest one. That is the final model only if `done` is set; see `wait`. Whatever the
    loop then changes stays in the model, and the leader's changes are saved in the run folder.

    Parameters
    ----------
    model
        See `join`.
    optimizer
        The list of the optimizers given to `join`.
    options
        The validated keyword arguments of `join`.

    Notes
    -----
    Once the budget is spent, the loop's step waits until the server has saved the run and sent the
    final model. After `done` is set, an optimizer step resets the model to the final one.

    A loop may change the model in other ways after its last step, for example by averaging weights.
    Where those changes are kept depends on when the loop ends:

    - If the loop ends after `done`, the worker's model keeps the changes. The run folder gets only
      the leader's changes, when the leader's block ends. They are left out with a warning if the
      leader is too late, or has added, removed or resized parameters.
    - If the loop ends earlier and the server is at most three steps ahead, the worker's model keeps
      the changes, but lacks the other workers' last updates; prefer `wait`. The run folder gets the
      changes only if no server step follows.
    - If the server is further ahead, the changes are discarded with a warning.

    `serve` waits for the leader's block for up to the `timeout` of `join`, or up to
    `worker_timeout` if both run in one process. If the leader dies, the folder keeps the server's
    model. `evaluate`, `ServedRun.result` and a resumed run always use the server's model, without
    these changes.

    A worker reconnects only to the run that admitted it, and raises an error if another run's
    server has taken the name.
    """

    _exchange: JobExchange
    """Exists from entry on, in the process that talks to the server."""
    _n_processes = 1
    _done_ends_iteration = True
    """False under a trainer, whose other callbacks may change the model after a read of `done`."""

    def __init__(self, model: Module, optimizer: Sequence[Optimizer], options: JoinOptions):
        from asgrad.serving.worker.batches import CompiledSamples, DataMonitor
        from asgrad.serving.worker.gradient_correction import GradientCorrection
        from asgrad.serving.worker.loop_audit import LoopAudit
        from asgrad.serving.worker.rate_tracker import RateTracker
        from asgrad.serving.worker.step_counter import StepCounter

        replica = self._make_replica(model, optimizer)
        data = DataMonitor(may_divide=options.reseed)
        correction = GradientCorrection(replica)
        self._state = WorkerState(options, replica, data, RateTracker(), correction)
        self._counter = StepCounter(replica, optimizer, self._on_steps, correction.observe)
        self._audit = LoopAudit(self._state, self._send_shortfall)
        self._compiled_samples = CompiledSamples(model, self.add_samples)
        self._n_uncounted = math.inf
        """The samples of a trainer's current batch that no forward pass has had yet."""
        self._model = model
        self._schedulers: list[FollowingScheduler] = []
        self._functions: list[FollowingFunction] = []
        self._cleanup = ExitStack()
        self._has_entered = False
        self._has_stepped = False
        self._has_left = False
        self._loop_end = LoopEnd(self._state, self._counter)
        self._has_ended_iteration = False
        """Whether the loop has shown the end of an iteration since its last step."""

    def _make_replica(self, model: Module, optimizers: Sequence[Optimizer]) -> Replica:
        from asgrad.serving.worker.replica import Replica

        return Replica(model, optimizers)

    @property
    def index(self) -> int:
        """The worker's index, from 0. It is unique among the present workers.

        All messages and results use this number. It equals ASGRAD_RANK, which `launch` sets, if
        that index is free. Otherwise it is the lowest free index, and may change after a
        reconnection.
        """
        return self._state.run.index

    @index.setter
    def index(self, value: int) -> None:
        self._state.run.index = value

    @property
    def server_step(self) -> int:
        """The number of server steps in the model that was last loaded."""
        return self._state.run.server_step

    @server_step.setter
    def server_step(self, value: int) -> None:
        self._state.run.server_step = value

    @property
    def done(self) -> bool:
        """Whether the run has ended and the model is its final one.

        Read it between iterations. If the model keeps changing between reads without a counted
        step, as under a CUDA graph, each such read counts one.
        """
        if self._has_entered and not (self._state.run.done or self._has_left):
            self._counter.poll()
            if self._done_ends_iteration:
                self._end_iteration()
        return self._state.run.done

    @done.setter
    def done(self, value: bool) -> None:
        self._state.run.done = value

    @property
    def progress(self) -> float:
        """The spent fraction of the run's budget, from 0 to 1. Without a budget it stays 0."""
        return self._state.run.progress

    @property
    def is_leader(self) -> bool:
        """Whether this is the one worker that should write files, such as checkpoints.

        That is the worker that has been present longest. Another takes over when it leaves, or
        if its loop hangs when the run ends.
        """
        return self._state.run.status.is_leader

    def follow(self, scheduler: LRScheduler | Callable[[int], object], n_steps: int) -> None:
        """Put a learning-rate schedule on the run's `progress`, so that all workers share it.

        Until the block ends, the loop's own calls of ``scheduler.step()`` have no effect. A
        function likewise overrides the rates that the loop sets.

        Parameters
        ----------
        scheduler : torch.optim.lr_scheduler.LRScheduler or callable
            Any scheduler that counts steps or epochs, or a function of the run's position, an
            integer from 0 to ``n_steps - 1``. The function sets the rates of parameter groups
            itself, or returns the rate of all those that it has not set. It may get a position
            more than once.
        n_steps : int >= 1
            The length of its schedule, which is stretched over the whole run. Under Accelerate,
            that is usually the loop's steps times ``accelerator.num_processes``.

        Raises
        ------
        AsgradError
            If the run has no budget.

        Notes
        -----
        If the loop sets other rates, a function is called again before the step, so it should
        depend only on the position. A late or restarted worker passes through all earlier positions
        at once, and does not repeat the warm-up. If a run is resumed with a larger budget, the
        schedule goes back to the run's new progress.
        """
        import torch

        from asgrad.serving.worker.schedule import FollowingFunction, FollowingScheduler

        self._check_joined("follow")
        if not (self._state.run.status.has_budget or self._state.run.done):
            raise AsgradError(
                "follow: the run must have a budget. Pass total_steps to join, or give the server "
                "--until-time, --steps or --samples."
            )
        if callable(scheduler) and not isinstance(scheduler, torch.optim.lr_scheduler.LRScheduler):
            function = FollowingFunction(scheduler, n_steps, self._state)
            function.update()
            self._functions.append(function)
            hook = torch.compiler.disable(lambda *_: function.update())
            for optimizer in self._state.replica.optimizers:
                self._cleanup.enter_context(optimizer.register_step_pre_hook(hook))
        else:
            follower = FollowingScheduler(scheduler, n_steps, self._state.observe_rate)
            self._schedulers.append(follower)
            self._cleanup.callback(follower.release)
        self._update_progress()

    def wait(self, *, early_stop: bool = False) -> None:
        """Send the remaining progress, stop training, and wait for the run's final model.

        Afterwards `done` is set. If all present workers wait, the run ends.

        Parameters
        ----------
        early_stop : bool, default False
            The loop has stopped on purpose, so do not warn that the budget was not reached.

        Notes
        -----
        Before the run ends, a worker that has crashed gets `worker_timeout` seconds to return.
        """
        self._check_joined("wait")
        self._finish(is_leaving=False)
        self._audit.finish()
        self._exchange.wait_for_final_model(early_stop)

    def _check_joined(self, method: str) -> None:
        if not self._has_entered or (self._has_left and method != "step"):
            raise AsgradError(
                f"join: {method}() must be called inside `with ag.join(...) as worker`."
            )

    def __enter__(self) -> Self:
        """Connect to the server and load its model."""
        self._enter(reseed=True)
        return self

    def _enter(self, reseed: bool) -> None:
        from asgrad.training.elastic.hooks import HiddenHook, Hook

        if self._has_entered or self._has_left:
            raise AsgradError("join: a worker can be entered only once; call join again.")
        with ExitStack() as cleanup:
            cleanup.callback(setattr, self, "_has_left", True)
            cleanup.callback(self._state.correction.resize, 0)
            self._connect(cleanup)
            self._update_progress()
            self._has_entered = True
            self._counter.start()
            cleanup.callback(self._counter.stop)
            cleanup.callback(self._state.data.close)
            cleanup.callback(self._compiled_samples.close)
            observer = Hook(self._observe_forward)
            handle = self._model.register_forward_pre_hook(observer, with_kwargs=True)
            cleanup.callback(HiddenHook(handle).remove)
            self._cleanup = cleanup
            if reseed:
                self._reseed()
            self._cleanup = cleanup.pop_all()

    def _connect(self, cleanup: ExitStack) -> None:
        """Load the server's model, and let `cleanup` leave the run."""
        self._exchange = cleanup.enter_context(open_exchange(self._state))
        self._audit.start(cleanup)

    def _send_shortfall(self, shortfall: Shortfall) -> None:
        self._exchange.send_shortfall(shortfall)

    def _propose_budget(self, offer: StepBudget) -> None:
        self._exchange.propose_budget(offer)
        self._update_progress()

    def _update_progress(self) -> None:
        """Bring the progress and the schedulers that follow it up to date."""
        from asgrad.serving.worker.schedule import move_schedulers

        self._state.update_progress()
        move_schedulers([(scheduler, self.progress) for scheduler in self._schedulers])
        self._update_functions()

    def _update_functions(self) -> None:
        for function in self._functions:
            function.update()

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        """Send the remaining progress unless the loop raised, and leave the run."""
        try:
            if error is None:
                self._finish(is_leaving=True)
                self._audit.close()
        finally:
            self._cleanup.__exit__(kind, error, traceback)

    def step(self) -> None:
        """Count one update of the model, and synchronize with the server if that is due.

        Steps of the optimizers given to `join` are counted without this call, and never twice.
        """
        self._check_joined("step")
        self._counter.count_explicit_step()
        self._end_iteration()

    def _end_iteration(self) -> None:
        """Send an update that is due, now that the loop has made all changes of the last step."""
        if self._has_ended_iteration or self._has_left or not self._counter.is_between_steps():
            return
        self._has_ended_iteration = True
        self._update_functions()  # the fading of the update depends on the rate
        if hasattr(self, "_exchange"):
            self._state.replica.check_iteration()
            if self._exchange.is_update_due and self._state.replica.is_bound():
                self._exchange.send_due_update()

    def _on_steps(self, n_steps: int) -> None:
        self._compiled_samples.end_step()
        self._advance(n_steps)

    def _advance(self, n_steps: int) -> None:
        """Count the steps of an iteration, and synchronize with the server if that is due."""
        if self._has_left:
            return
        if self._state.run.done:
            self._loop_end.discard_steps(n_steps)
            return
        self._state.add_steps(n_steps)
        self._state.replica.check_step()
        self._audit.end_step(n_steps)
        try:
            if not self._has_stepped:
                self._has_stepped = True
                self._reseed_after_first_step()
            elif not self._state.data.has_digest:
                self._state.data.observe(self._state.replica.get_update_tensors())
            self._exchange.exchange_if_due(may_defer=self._has_ended_iteration)
        except Disconnected:
            _LOG.warning("join: lost the connection to the server; reconnecting")
            self._exchange.reconnect()
        self._has_ended_iteration = False
        self._loop_end.record_step()
        self._update_progress()
        self._audit.end_exchange()

    def add_samples(self, n_samples: int) -> None:
        """Count training samples, for the statistics and for weighting updates by samples.

        Parameters
        ----------
        n_samples : int
            The size of a batch.
        """
        self._state.counts.samples += n_samples

    def log(self, **metrics: float | Tensor) -> None:
        """Record metrics, as in ``worker.log(loss=loss)``.

        The run stores the mean of each metric per server step. Tensors are copied on their device
        and read only when an update is sent, so logging does not wait for a GPU.

        Parameters
        ----------
        **metrics : float or torch.Tensor
            Scalars by name. "step" and "time" are stored as "train_step" and "train_time".
        """
        for name, value in () if self._state.run.done or self._has_left else metrics.items():
            if hasattr(value, "detach") and hasattr(value, "numel") and value.numel() == 1:
                # A CUDA graph overwrites its output in the next step.
                self._state.counts.metrics[name].append(value.detach().clone())
            else:
                self._state.counts.metrics[name].append(as_number("log", name, value))

    def _observe_forward(self, module: Module, arguments: tuple, keywords: Mapping) -> None:
        """Observe the batch of a forward pass in training mode (a forward pre-hook)."""
        import torch

        if not (module.training and torch.is_grad_enabled()):
            return
        count_samples = self._state.options.samples_per_step is None
        if torch.compiler.is_compiling():
            if count_samples:
                self._compiled_samples.observe([arguments, keywords])
            return
        if not self._has_stepped:
            from asgrad.serving.worker.process_group import check_running_wrapper

            check_running_wrapper(self._n_processes)
        self._observe_batch([arguments, keywords], count_samples)

    def _observe_batch(self, batch: object, count_samples: bool) -> None:
        from asgrad.serving.worker.batches import find_batch_size

        self._end_iteration()
        self._audit.begin_step()
        if self._has_stepped:  # earlier batches may be dummies, or precede the reseeding
            self._state.data.observe(batch)
        if count_samples and self._n_uncounted > 0:
            size = find_batch_size(batch)
            self._n_uncounted -= size
            self.add_samples(size)

    def _reseed(self, resumed_step: int | None = None) -> None:
        """Seed PyTorch and the loaders by this worker's admission, whose number is unique.

        With `resumed_step`, seed only PyTorch, whose state a checkpoint has just restored.
        """
        from asgrad.serving.worker import reseeding

        if self._state.run.done or not self._state.options.reseed:
            return
        key = self._state.run.seed_key
        if resumed_step is None:
            self._cleanup.enter_context(reseeding.reseed_except_splits(key))
            reseeding.reseed_loaders(key)
        else:
            reseeding.reseed_torch(key, resumed_step)

    def _reseed_samplers(self) -> None:
        """Reseed the samplers that divide data between a worker's processes; one has none."""

    def _reseed_after_first_step(self) -> None:
        """Reseed NumPy and Python. Until now they may have drawn a split, which must be equal."""
        from asgrad.serving.worker.reseeding import reseed_numpy_and_python

        if self._state.options.reseed:
            reseed_numpy_and_python(self._state.run.seed_key)

    def _finish(self, is_leaving: bool) -> None:
        """Send the steps taken since the last update, and load the model that contains them."""
        self._update_functions()
        self._loop_end.finish(self._exchange, is_leaving)
        self._update_progress()


class TrainerLink:
    """What a trainer's callback needs of a worker beyond its public interface.

    Creating the link enters the worker. Without `reseed`, the callback calls `reseed` later.
    """

    def __init__(self, worker: Worker, reseed: bool):
        worker._done_ends_iteration = False
        worker._enter(reseed)
        self._worker = worker

    @property
    def run(self) -> RunView:
        """What the worker knows about the run."""
        return self._worker._state.run

    @property
    def may_reseed(self) -> bool:
        """Whether the order of the worker's data may be changed."""
        return self._worker._state.options.reseed

    def propose_budget(self, offer: StepBudget) -> None:
        """Offer a trainer's length as the run's budget, and wait for the new status of the run."""
        self._worker._propose_budget(offer)

    def reseed(self, resumed_step: int | None = None) -> None:
        """Seed PyTorch and the loaders, or only PyTorch after a checkpoint at `resumed_step`."""
        self._worker._reseed(resumed_step)

    def reseed_samplers(self) -> None:
        """Reseed the samplers that divide data between the worker's processes, if it has any."""
        self._worker._reseed_samplers()

    def expect_batch(self, size: int) -> None:
        """Count no further forward pass after `size` samples. A triplet loss takes three passes."""
        self._worker._n_uncounted = size

    def observe_batch(self, batch: object, count_samples: bool) -> None:
        """Observe a training batch that may not pass through the model's `forward`."""
        self._worker._observe_batch(batch, count_samples)

    def report(self, shortfall: Shortfall) -> None:
        """Warn of a shortfall and add it to the run's summary, on the rank that talks to it."""
        if hasattr(self._worker, "_exchange"):
            self._worker._audit.report(shortfall)

    def ignore_steps(self) -> None:
        """Let optimizer steps after the end of the run no longer reset the model."""
        self._worker._counter.stop()

    def observe_rate(self) -> None:
        """Record the learning rate before a scheduler changes it."""
        self._worker._state.observe_rate()
