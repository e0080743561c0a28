"""The interface between the supervisor and the three ways to execute a training run."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Protocol

import numpy as np

from asgrad.trace import Trace
from asgrad.training.evaluation import Evaluator
from asgrad.training.event_log import LogChunk
from asgrad.training.result import TrainingResult
from asgrad.training.resume import SavedRun
from asgrad.training.snapshot import Snapshot
from asgrad.training.stopping import StopCriteria, StopReason

MakeResult = Callable[[Trace, np.ndarray, StopReason], TrainingResult]
RuntimeState = tuple[Snapshot, list[LogChunk], Mapping[str, object] | None]
"""A runtime's part of a checkpoint: its arrays, its event log and the workers' JSON state."""


class RunControl(Protocol):
    """The members of `Supervisor` through which a runtime triggers evaluations and checkpoints."""

    criteria: StopCriteria
    evaluator: Evaluator
    evaluation_due: float
    evaluated_step: int

    def stop_reason(self, now: float, idle: bool = False) -> StopReason | None: ...
    def run_due_tasks(self, now: float, idle: bool) -> None: ...
    def evaluate(self, now: float) -> None: ...
    def save(self, now: float) -> None: ...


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
    n_steps, n_arrived, n_nonfinite : int
        Numbers of steps, arrived gradients and non-finite gradients.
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
    def n_nonfinite(self) -> int: ...
    @property
    def error(self) -> BaseException | None: ...

    def restore(self, saved: SavedRun) -> None:
        """Set up the state from a checkpoint, or from x_0 if `saved` is empty."""

    def open(self, supervisor: RunControl) -> None:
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
