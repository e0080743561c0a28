"""Notices when a training loop does not do what was asked, by watching its effect on the model.

A loop should take steps, its steps should change the model, and nothing else should replace the
model. Checksums of the parameters show all of this, whichever way the loop is written. They wait
for the device, so they are taken only in the first steps, around `load_state_dict`, and while
steps seem to have no effect.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import ExitStack, suppress

import torch

from asgrad.errors import pluralize
from asgrad.serving.messages import MIN_SPENT_BUDGET, Shortfall
from asgrad.serving.worker.state import WorkerState
from asgrad.serving.worker.tensors import is_capturing
from asgrad.training.elastic.hooks import HiddenHook, Hook

_LOG = logging.getLogger("asgrad")
_N_EARLY_STEPS = 5  # a change that recurs within so many steps, such as a clamp, is training
_MAX_LOADS = 2  # more calls of load_state_dict are part of the algorithm, as in Reptile
_MIN_IDLE_STEPS = 5
_MAX_SURPRISES = 20  # steps that change the model at the rate 0, after which the rate is ignored
_JUMP_EFFECT = (
    "The server treats that as one update, which it weights and compresses, so the shared model "
    "may end up far from those weights. Load a checkpoint before join."
)
_finished_servers: set[tuple[str | None, str]] = set()
"""The address and name of each server with whose run a worker of this process has ended."""


class LoopAudit:
    """Reports the shortfalls of one loop, in the log and to the server.

    Parameters
    ----------
    state : WorkerState
        The worker's model and its view of the run.
    send : callable
        Sends a `Shortfall` to the server.
    """

    def __init__(self, state: WorkerState, send: Callable[[Shortfall], None]):
        self._state = state
        self._send = send
        self._reported: set[str] = set()
        self._server = state.options.address, state.options.name
        self._is_active = False
        self._n_steps = 0
        self._n_idle_steps = 0
        self._n_surprises = 0
        self._has_moved = False
        self._before_step: list[int] | None = None
        """Checksums of the model from which the next step starts, if that step is to be checked."""
        self._before_gap: list[int] | None = None
        """Checksums from between two steps, which the next step compares with its start."""
        self._has_loaded = False
        self._has_early_jump = False
        self._n_loads = 0

    def report(self, shortfall: Shortfall) -> None:
        """Log a shortfall and send it to the server, once per kind."""
        if shortfall.kind not in self._reported:
            self._reported.add(shortfall.kind)
            _LOG.warning("join: %s", shortfall.text)
            self._send(shortfall)

    def start(self, cleanup: ExitStack) -> None:
        """Start watching a worker that has just loaded the run's model, until `cleanup` ends."""
        if self._state.run.done:
            self._report_late_join()
            return
        replica = self._state.replica
        self._is_active = True
        self._before_gap = replica.sum_bits()
        self._before_step = self._before_gap
        hook = torch.compiler.disable(lambda *_: self.begin_step())
        for optimizer in replica.optimizers:
            cleanup.enter_context(optimizer.register_step_pre_hook(hook))
        with suppress(RuntimeError):  # TorchScript modules have no such hooks
            handle = replica.module.register_load_state_dict_pre_hook(Hook(self._observe_load))
            cleanup.callback(HiddenHook(handle).remove)

    def begin_step(self) -> None:
        """Before a forward pass or an optimizer step: check for a change since the last step."""
        if self._before_gap is None or is_capturing():
            return
        current = self._state.replica.sum_bits()
        has_jumped = current != self._before_gap
        if has_jumped and self._n_steps:
            self._has_early_jump = False
            self._n_loads += self._has_loaded
        elif has_jumped and self._has_loaded:
            self._report_jump("load_state_dict replaced the model inside the block.")
        elif has_jumped:
            self._has_early_jump = True
        if self._before_step is not None:
            self._before_step = current
        self._before_gap = None
        self._has_loaded = False

    def end_step(self, n_steps: int) -> None:
        """After the loop's steps, and before the exchange: check that they changed the model."""
        if self._state.run.progress >= 1 and self._n_steps:  # the final model is on its way
            return
        self._n_steps += n_steps
        if self._before_step is not None:
            if self._before_step == self._state.replica.sum_bits():
                self._n_idle_steps += n_steps
            else:
                self._has_moved = True
                self._n_surprises += 1
        if self._n_steps > _N_EARLY_STEPS:
            self._report_early_jump()
        if self._state.run.progress >= MIN_SPENT_BUDGET:  # the server may not listen after the end
            self._judge()

    def end_exchange(self) -> None:
        """After a step and its exchange: take the checksums that the next step needs, if any."""
        if self._state.rates.latest > 0:
            self._n_surprises = 0
        is_rate_zero = self._state.rates.latest == 0 and self._n_surprises < _MAX_SURPRISES
        may_be_idle = is_rate_zero or not self._has_moved
        checksums = self._state.replica.sum_bits() if may_be_idle or self._has_early_jump else None
        self._before_step = checksums if may_be_idle else None
        self._before_gap = checksums if self._has_early_jump else None
        self._has_loaded = False

    def finish(self) -> None:
        """Report what only the end of the loop shows."""
        if not self._is_active:
            return
        self._is_active = False
        self._before_gap = None
        self._report_early_jump()
        self._judge()

    def close(self) -> None:
        """Finish as the worker leaves without an error."""
        if self._state.run.done:
            _finished_servers.add(self._server)
        elif self._is_active:
            self._log_early_end()
        self.finish()

    def _judge(self) -> None:
        """Report the shortfalls that depend on the length of the loop."""
        if 0 < self._n_loads <= _MAX_LOADS and self._n_steps > _N_EARLY_STEPS:
            self._report_jump("load_state_dict replaced the model during training.")
        if self._n_idle_steps >= _MIN_IDLE_STEPS and 2 * self._n_idle_steps > self._n_steps:
            self._report_idle_steps()

    def _observe_load(self, *_: object) -> None:
        """Remember the model before a load. Weights that are swapped back change nothing."""
        if self._is_active and not self._state.run.done:
            self._has_loaded = True
            self._before_gap = self._before_gap or self._state.replica.sum_bits()

    def _report_early_jump(self) -> None:
        if self._has_early_jump and self._n_steps > 1:
            self._report_jump("the weights were changed inside the block, before the first step.")
        self._has_early_jump = False

    def _report_jump(self, cause: str) -> None:
        self.report(Shortfall("jump", f"{cause} {_JUMP_EFFECT}"))

    def _report_idle_steps(self) -> None:
        state = self._state
        if state.replica.optimizers and (self._has_moved or state.rates.latest == 0):
            hint = (
                "The learning rate was 0. Make the schedule as long as the run, or put it on the "
                "run's progress with worker.follow."
            )
        else:
            hint = "Check the learning rate, and that the model's parameters get gradients."
        steps = f"{self._n_idle_steps} of {pluralize(self._n_steps, 'step')}"
        self.report(Shortfall("idle", f"{steps} did not change the model. {hint}"))

    def _log_early_end(self) -> None:
        """Warn a worker that leaves too early. The server judges the run, but after it has left."""
        run = self._state.run
        if not self._state.counts.total_steps and self._state.replica.optimizers:
            _LOG.warning(
                "join: the loop took no steps. Check that it gets batches, and that its optimizer "
                "holds the model's parameters."
            )
        elif run.status.has_budget and run.status.is_alone and run.progress < MIN_SPENT_BUDGET:
            _LOG.warning(
                "join: the loop ended at %.0f%% of the budget, and no other worker is training. "
                "Repeat the data until worker.done.",
                100 * run.progress,
            )

    def _report_late_join(self) -> None:
        effect = "so this block trains nothing, and the model is now that run's final one."
        if self._server in _finished_servers:
            text = (
                f"this process joined again after its run had ended, {effect} A server holds one "
                "run; start a new one for each stage or fold."
            )
            self.report(Shortfall("second join", text))
        else:
            _LOG.warning("join: the run had ended before this worker joined, %s", effect)
