"""The run loop of `train`, with evaluation and checkpointing, and the runtime that it drives."""

from __future__ import annotations

import signal
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Any, Protocol

import numpy as np

from asgrad._base.system import on_ctrl_c
from asgrad.trace import Trace
from asgrad.training.checkpoint import CheckpointWriter
from asgrad.training.evaluation import Evaluator
from asgrad.training.event_log import LogChunk
from asgrad.training.result import TrainingResult
from asgrad.training.resume import RunProgress, SavedRun
from asgrad.training.snapshot import Snapshot
from asgrad.training.stopping import LIMITS, StopCriteria, StopReason

MakeResult = Callable[[Trace, np.ndarray, StopReason], TrainingResult]
RuntimeState = tuple[Snapshot, list[LogChunk], Mapping[str, object] | None]
"""A runtime's part of a checkpoint: its arrays, its event log and the workers' JSON state."""


class Runtime(Protocol):
    """Executes the gradients and updates of one run: on a server, in shared memory or by gossip.

    `train` calls `restore` and `open`. The supervisor then calls `start`, `advance` until `status`
    is set, and `stop`. The runtime calls the supervisor back whenever its state may be read.

    Attributes
    ----------
    event_dtype : numpy.dtype
        Record type of the event log.
    constants : dict of str to float
        Run constants used by the recipe, such as the concurrency.
    failures : list of str
        Descriptions of lost jobs.
    interrupted : bool
        Set from outside to request a clean stop.
    status : StopReason or None
        Why the run has ended, or None while it continues.
    end_time : float or None
        Set by `stop`, unless the user aborts it.
    is_consistent : bool
        False if an update may be half applied, in which case the state must not be saved.
    n_steps, n_arrived, n_gradients, n_nonfinite : int
        Numbers of steps, arrived jobs, the gradients in them, and non-finite results.
    error : BaseException or None
        Exception from another thread that ended the run.
    """

    event_dtype: np.dtype
    constants: dict[str, float]
    failures: list[str]
    interrupted: bool
    status: StopReason | None
    end_time: float | None
    is_consistent: bool

    @property
    def n_steps(self) -> int: ...
    @property
    def n_arrived(self) -> int: ...
    @property
    def n_gradients(self) -> int: ...
    @property
    def n_nonfinite(self) -> int: ...
    @property
    def error(self) -> BaseException | None: ...

    def restore(self, saved: SavedRun) -> None:
        """Set up the state from a checkpoint, or from x_0 if `saved` is empty."""

    def open(self, supervisor: Supervisor) -> None:
        """Attach the supervisor and connect to the workers."""

    def start(self) -> None:
        """Have the initial model evaluated and saved, and start the workers."""

    def advance(self) -> None:
        """Let the run proceed until the supervisor may have something to do."""

    def pause(self, now: float) -> float | None:
        """Freeze the model until `unpause`. Return the time, or None if the run has ended."""

    def unpause(self) -> None:
        """Continue after a successful `pause`."""

    def stop(self) -> None:
        """Stop the workers and set `end_time`."""

    def snapshot_model(self) -> Snapshot:
        """Return a snapshot of the current model and its step."""

    def checkpoint_state(self) -> RuntimeState:
        """Return the arrays, event log and worker state to save, while paused or stopped."""

    def result(self, status: StopReason) -> tuple[Trace, np.ndarray]:
        """Return the trace of the stopped run and its final model, of shape (dim, 1)."""

    def rescue(self, make_result: MakeResult) -> None:
        """After an exception, pass the partial result to a backend that stores it, like Flower."""

    def close(self) -> None:
        """Break reference cycles, so that models are freed without garbage collection."""


class Supervisor:
    """Drives a runtime to the end, and decides when to evaluate, save and stop.

    A server calls `run_due_tasks` and `stop_reason` after every event, from whichever thread holds
    its lock. Runtimes without a server call them periodically from `advance`.

    Many events can share one timestamp in virtual time. A deadline equal to `now` has therefore
    passed only if the caller sets `idle`, meaning that no further event has that timestamp.

    Parameters
    ----------
    runtime : Runtime
        Executes the gradients and updates.
    criteria : StopCriteria
        The run's limits and evaluation interval.
    evaluator : Evaluator
        Evaluates the model snapshots.
    writer : CheckpointWriter or None
        Writes the checkpoints.
    progress : RunProgress
        Gives the evaluation schedule of a resumed run.
    """

    def __init__(
        self, runtime: Runtime, criteria: StopCriteria, evaluator: Evaluator,
        writer: CheckpointWriter | None, progress: RunProgress,
    ):  # fmt: skip
        self.runtime = runtime
        self.criteria = criteria
        self.evaluator = evaluator
        self.writer = writer
        self.evaluation_due = progress.due
        self.evaluated_step = progress.evaluated

    def run(self) -> StopReason:
        """Run until a stop criterion is met, then evaluate and save the final model.

        An exception from a gradient, a method or a callback is raised after the run is saved.
        """
        runtime = self.runtime
        try:
            with stop_on_ctrl_c(runtime):
                runtime.start()
                while (status := runtime.status) is None:
                    runtime.advance()
            if runtime.error is not None:
                raise runtime.error
        finally:
            try:
                runtime.stop()
            finally:
                if runtime.end_time is not None:
                    self._finish(runtime.end_time)
        for error in (runtime.error, self.evaluator.error):  # raised while stopping
            if error is not None:
                raise error
        return StopReason.DIVERGED if self.evaluator.has_diverged() else runtime.status or status

    def stop_reason(self, now: float, idle: bool = False) -> StopReason | None:
        """Return the first stop criterion that is met, or None."""
        runtime, criteria, evaluator = self.runtime, self.criteria, self.evaluator
        if runtime.n_steps >= criteria.steps:
            return StopReason.STEPS
        if runtime.n_gradients >= criteria.gradients:
            return StopReason.GRADIENTS
        if runtime.n_arrived >= criteria.jobs:
            return StopReason.JOBS
        if runtime.n_nonfinite > criteria.max_nonfinite or evaluator.has_diverged():
            return StopReason.DIVERGED
        if evaluator.reached(criteria.target):
            return StopReason.TARGET
        if evaluator.stopped:
            return StopReason.CALLBACK
        if runtime.interrupted:
            return StopReason.INTERRUPTED
        end = criteria.until_time
        return StopReason.TIME if now > end or (idle and now == end) else None

    def run_due_tasks(self, now: float, idle: bool) -> None:
        """Evaluate the model and write a checkpoint, each if it is due."""
        runtime, due = self.runtime, self.evaluation_due
        if (now > due or (idle and now == due)) and not self.evaluator.busy:
            self.evaluate(now)
        is_due = self.writer is not None and self.writer.due(runtime.n_steps)
        if is_due and (paused_at := runtime.pause(now)) is not None:
            try:
                self.save(paused_at)
            finally:
                runtime.unpause()

    def evaluate(self, now: float) -> None:
        """Evaluate the model unless it is unchanged, and schedule the next evaluation."""
        if self.runtime.n_steps != self.evaluated_step:
            self.evaluated_step = self._submit_model(now)
        self.evaluation_due = now + self.criteria.evaluate_every

    def save(self, now: float) -> None:
        """Queue a checkpoint, if the run writes any. The runtime must be paused or stopped."""
        if self.writer is not None:
            self.writer.save(*self._make_checkpoint(now))

    def hold_failed_checkpoint(self) -> Callable[[Path], None] | None:
        """If the final checkpoint has failed, return a function that writes it to one folder."""
        writer, end_time = self.writer, self.runtime.end_time
        if writer and writer.has_failed and self.runtime.is_consistent and end_time is not None:
            return partial(writer.write_to, self._make_checkpoint(end_time))
        return None

    def _make_checkpoint(self, now: float) -> tuple[int, Snapshot, list[LogChunk], dict[str, Any]]:
        runtime = self.runtime
        snapshot, event_log, workers = runtime.checkpoint_state()
        progress = RunProgress(
            now, runtime.n_arrived, runtime.n_nonfinite, list(runtime.failures),
            self.evaluation_due, self.evaluated_step, workers,
            runtime.status in LIMITS,
        )  # fmt: skip
        metadata = progress.to_stored() | self.evaluator.checkpoint_state()
        return runtime.n_steps, snapshot, event_log, metadata

    def _submit_model(self, now: float) -> int:
        """Submit the current model for evaluation and return its step."""
        snapshot = self.runtime.snapshot_model()
        self.evaluator.submit(snapshot.steps[0], now, snapshot)
        return snapshot.steps[0]

    def _finish(self, end_time: float) -> None:
        """Evaluate and save the final model, and wait for both."""
        try:
            self._submit_model(end_time)
        finally:  # in virtual time, evaluation errors are raised here
            self.evaluator.close()
            if self.writer:
                if self.runtime.is_consistent:
                    self.save(end_time)
                self.writer.close()


def stop_on_ctrl_c(runtime: Runtime) -> AbstractContextManager[None]:
    """Make the first Ctrl-C request a clean stop between two steps. A second one aborts the run."""

    def request_stop(previous_handler: Any, frame: FrameType | None) -> None:
        runtime.interrupted = True  # only a flag: the interrupted thread may hold an Event's lock
        signal.signal(signal.SIGINT, previous_handler)

    return on_ctrl_c(request_stop)
