"""The end of a worker's loop: its last update, and the model that it holds after the block.

The server's model is a sum of updates, so it has neither the loop's last projection nor weights
that the loop has averaged. Changes after the last step therefore stay on the worker, and the server
saves them on top of its own model if that takes no further step.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from asgrad.errors import AsgradError
from asgrad.serving.messages import Arrays, FinalChanges
from asgrad.serving.worker.worker_endpoint import Disconnected

if TYPE_CHECKING:
    from torch import Tensor

    from asgrad.serving.worker.job_exchange import JobExchange
    from asgrad.serving.worker.state import WorkerState
    from asgrad.serving.worker.step_counter import StepCounter

_LOG = logging.getLogger("asgrad")
_MAX_LATE_STEPS = 20  # steps after the end of the run that are discarded without a warning
_MAX_LAG = 3  # server steps that a kept model may lack; two of them hold its own last updates


class LoopEnd:
    """Decides which model a worker keeps when its loop ends, and tells the server.

    Parameters
    ----------
    state : WorkerState
        The worker's model and counters.
    counter : StepCounter
        Counts the loop's steps.
    """

    def __init__(self, state: WorkerState, counter: StepCounter):
        self._state = state
        self._counter = counter
        self._norms: list[Tensor] = []
        """The norms of the parameters after the latest step."""
        self._n_late_steps = 0

    def record_step(self) -> None:
        """Note the parameters after a step, which may turn out to be the last one."""
        self._norms = self._state.replica.compute_norms()

    def discard_steps(self, n_steps: int) -> None:
        """Undo steps that were taken after the run had ended."""
        self._n_late_steps += n_steps
        self._state.replica.restore(is_final=True)

    def finish(self, exchange: JobExchange, is_leaving: bool) -> None:
        """Send the remaining progress, and then any difference to the server's model."""
        if self._state.run.done:
            self._discard_late_steps()
        elif not self._send_progress(exchange, is_leaving):
            return
        run = self._state.run
        if run.done and not run.status.is_leader:
            return
        try:
            arrays = self._state.replica.read_differences()
        except AsgradError:  # the training is complete, so the script may go on
            _LOG.warning(
                "join: parameters were added, removed or resized after the last step, so the run "
                "folder lacks all changes since then. Save this worker's model yourself."
            )
            return
        if not (arrays or run.status.is_leader):
            return
        try:
            changes = FinalChanges(run.server_step, arrays, run.status.is_leader, run.done)
            exchange.endpoint.send(changes, timeout=None)
        except Disconnected:
            if arrays:
                _LOG.warning(
                    "join: the server has stopped, so the run folder lacks the last change to %r. "
                    "Save this worker's model yourself.",
                    next(iter(arrays)),
                )

    def _discard_late_steps(self) -> None:
        if n_steps := self._counter.take_unreported():
            self.discard_steps(n_steps)
        if self._n_late_steps > _MAX_LATE_STEPS:
            _LOG.warning(
                "join: %d steps were taken after the run had ended, and the model is reset to the "
                "run's final one. End the loop when worker.done is set.",
                self._n_late_steps,
            )
            self._n_late_steps = 0

    def _send_progress(self, exchange: JobExchange, is_leaving: bool) -> bool:
        """Exchange the last update for the model that contains it; return False if that fails."""
        state = self._state
        replica = state.replica
        n_unreported = self._counter.take_unreported()
        state.add_steps(n_unreported)
        is_edited = bool(self._norms) and not n_unreported and not replica.has_norms(self._norms)
        if not state.counts.steps and replica.has_changed():
            state.add_steps(1)
        kept: Arrays = {}
        if is_edited:
            kept = replica.read_differences()
        elif not state.counts.unsent_steps:  # no update follows that could carry them
            kept = replica.named.read_differences(since_upload=True)
        step = state.run.server_step
        try:
            if not self._norms and exchange.is_job_canceled():
                _LOG.warning(
                    "join: the loop reported no step in time, so its training is missing from the "
                    "run; the model keeps it. Call worker.step() after each update."
                )
                return False
            exchange.exchange_last_update()
        except Disconnected:
            _LOG.warning(
                "join: the server did not answer the last update, so it may be missing from the "
                "run. The model keeps this worker's own progress."
            )
            return False
        replica.restore(is_final=state.run.done)
        if state.run.server_step - step <= _MAX_LAG:
            replica.write(kept)
        elif is_edited and (is_leaving or state.run.done):
            _LOG.warning(
                "join: the loop changed the model after its last step, but the server's model "
                "is newer and replaces it. Call worker.wait(), and then make that change."
            )
        return True
