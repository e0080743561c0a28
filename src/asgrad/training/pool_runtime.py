"""Base class of the two runtimes without a server: shared-memory and decentralized training."""

from __future__ import annotations

import threading
from dataclasses import replace
from typing import Any, Protocol

import numpy as np

from asgrad._base.system import available_memory
from asgrad.engine.simulation.header import make_header
from asgrad.errors import AsgradError, warn
from asgrad.methods.memory import SharedMemory
from asgrad.trace import Tables, Trace
from asgrad.training.event_log import DECISION_DTYPE, LogChunk
from asgrad.training.resume import SavedRun
from asgrad.training.settings import TrainArguments
from asgrad.training.snapshot import Snapshot
from asgrad.training.stopping import StopReason
from asgrad.training.supervisor import MakeResult, RuntimeState, Supervisor

_POLL_SECONDS = 0.05
_BYTES_PER_JOB = 200  # log plus trace, while one is converted to the other
_BYTES_PER_NODE_JOB = 320  # the same with averagings; ad-psgd takes 270


class Pool(Protocol):
    """Threads or actors that run on their own; implemented by `NodePool` and `SharedMemoryPool`."""

    ended: threading.Event
    error: BaseException | None

    @property
    def n_steps(self) -> int: ...
    @property
    def n_arrived(self) -> int: ...
    @property
    def n_nonfinite(self) -> int: ...
    @property
    def n_logged(self) -> int: ...
    @property
    def logs(self) -> list[np.ndarray]: ...

    def start(self) -> None: ...
    def pause(self) -> bool: ...
    def unpause(self) -> None: ...
    def stop(self) -> None: ...
    def clock(self) -> float: ...
    def read_model(self) -> tuple[int, np.ndarray]: ...
    def state(self) -> dict[str, np.ndarray]: ...
    def restore(
        self, state: dict[str, np.ndarray], logs: list[np.ndarray], seconds: float
    ) -> None: ...


class PoolRuntime:
    """Implements `Runtime` for a pool of threads or actors that run on their own and are polled.

    Parameters
    ----------
    arguments : TrainArguments
        The arguments of `train`.
    pool : Pool
        The threads or actors, not yet started.
    """

    def __init__(self, arguments: TrainArguments, pool: Pool):
        self.arguments = arguments
        self.pool = pool
        self.failures: list[str] = []
        self.status: StopReason | None = None
        self.end_time: float | None = None
        self.interrupted = False
        self.is_consistent = True
        self._start_time = 0.0
        self._has_started = False
        self._max_nonfinite = arguments.criteria.max_nonfinite

    @property
    def n_steps(self) -> int:
        """Number of steps taken."""
        return self.pool.n_steps

    @property
    def n_arrived(self) -> int:
        """Number of arrived gradients."""
        return self.pool.n_arrived

    n_gradients = n_arrived  # without a server, a job has one gradient

    @property
    def n_nonfinite(self) -> int:
        """Number of non-finite gradients."""
        return self.pool.n_nonfinite

    @property
    def error(self) -> BaseException | None:
        """Exception that ended one of the pool's threads."""
        return self.pool.error

    def restore(self, saved: SavedRun) -> None:
        """Restore the models and job logs from the checkpoint in `saved`, if there is one."""
        if saved.arrays:
            self._start_time = saved.progress.elapsed
            logs = [chunk.arrays()[0] for chunk in saved.event_log]
            self.pool.restore(saved.arrays, logs, self._start_time)
            self.failures += saved.progress.failures

    def open(self, supervisor: Supervisor) -> None:
        """Keep the supervisor, which evaluates and saves the run and decides when it stops."""
        self._supervisor = supervisor

    def start(self) -> None:
        """Evaluate and save the initial model, and start the pool unless a limit is already met."""
        self._supervisor.evaluate(self._start_time)
        self._supervisor.save(self._start_time)
        self.status = self._stop_reason(self._start_time)
        if self.status is None:
            self._has_started = True
            self.pool.start()

    def advance(self) -> None:
        """Check the stop criteria, run the supervisor's tasks, and wait for one poll interval."""
        now = self.pool.clock()
        self.status = self._stop_reason(now)
        if self.status is None:
            self._supervisor.run_due_tasks(now, idle=True)
            remaining = self.arguments.criteria.until_time - now
            self.pool.ended.wait(max(0.0, min(_POLL_SECONDS, remaining)))

    def pause(self, now: float) -> float | None:
        """Pause the pool and return the time, or None if the run has ended."""
        return self.pool.clock() if self.pool.pause() else None

    def unpause(self) -> None:
        """Let the threads continue after `pause`."""
        self.pool.unpause()

    def stop(self) -> None:
        """Stop the pool and set `end_time`."""
        self.pool.stop()
        self.end_time = self.pool.clock() if self._has_started else self._start_time

    def snapshot_model(self) -> Snapshot:
        """Return a copy of the current model."""
        step, x = self.pool.read_model()
        return Snapshot({"models": [x]}, {}, [step])

    def checkpoint_state(self) -> RuntimeState:
        """Return the pool's arrays, and its job logs as the event log."""
        event_log = [
            LogChunk.from_arrays(log, np.empty(0, DECISION_DTYPE)) for log in self.pool.logs
        ]
        return Snapshot({**self.pool.state()}, {}, []), event_log, None

    def rescue(self, make_result: MakeResult) -> None:
        """Do nothing: only some backends with a server write results after an exception."""

    def close(self) -> None:
        """Drop the supervisor, which refers back to this runtime, so that both can be freed."""
        vars(self).pop("_supervisor", None)

    def _make_result(
        self, tables: Tables, status: StopReason, **metadata: Any
    ) -> tuple[Trace, np.ndarray]:
        """Return the trace, with `metadata` in its header, and the final model."""
        arguments = self.arguments
        header = make_header(
            arguments.recipe, arguments.workers.times_label, arguments.problem.n_workers,
            arguments.seed, self.end_time or 0.0, status, start=arguments.x0_hash, **metadata,
        )  # fmt: skip
        header = replace(header, recipe=arguments.requested_recipe.label)
        trace = replace(Trace.of(tables, header), recipe=arguments.requested_recipe)
        return trace, self.pool.read_model()[1]

    def _stop_reason(self, now: float) -> StopReason | None:
        """Return why the run must stop at time `now`, or None.

        Besides the supervisor's criteria, a run stops if its threads have ended or its trace would
        exhaust memory.
        """
        has_ended = self.pool.ended.is_set()  # first, so that the counters below are final
        if self.n_nonfinite > self._max_nonfinite:
            return StopReason.DIVERGED
        reason = self._supervisor.stop_reason(now, idle=True)
        others = StopReason.STEPS, StopReason.GRADIENTS, StopReason.DIVERGED
        if has_ended and reason not in others:
            return StopReason.JOBS  # or a thread has failed, and the supervisor raises its error
        if reason not in (None, StopReason.TIME):
            return reason
        if self._supervisor.evaluator.error is not None:
            return StopReason.INTERRUPTED
        is_shared = isinstance(self.arguments.workers, SharedMemory)
        job_bytes = _BYTES_PER_JOB if is_shared else _BYTES_PER_NODE_JOB
        if (n_jobs := self.pool.n_logged) * job_bytes > available_memory():
            text = f"train: stopping after {n_jobs} jobs, because the trace would exhaust memory."
            if is_shared:
                text += (
                    " To train on, start a new run from its model (x0) with "
                    "SharedMemory(scheme=..., record=False) (--no-record)."
                )
            warn(text, stacklevel=2)
            return StopReason.INTERRUPTED
        return reason


def reject_server_callbacks(mode: str, alternative: str, **callbacks: object) -> None:
    """Raise if one of the `callbacks` of `train` is set, since they require a parameter server.

    The message names the training `mode` and suggests the `alternative`.
    """
    for name, callback in callbacks.items():
        if callback:
            raise AsgradError(
                f"train: {name} needs a server, which {mode} training does not have. Remove "
                f"{name} or use {alternative}."
            )
