"""Encoder state of a worker, with rollback for canceled jobs.

The state must advance only with jobs that the server accepts. A worker may start its next job
before the server has processed the previous one, and learn only later that it was canceled. The
worker therefore saves its state before every job whose outcome is unknown, and each new job carries
a mark that identifies the earlier jobs that still count.
"""

from __future__ import annotations

import threading
from collections import deque
from typing import NamedTuple

import numpy as np

from asgrad.trace import JobStatus
from asgrad.training.workers.base import Job


class RollbackMark(NamedTuple):
    """Tells a worker which of its earlier jobs still count for its encoder state.

    Jobs are identified by their draw, the index of their first gradient, or by −1 for none.
    """

    delivered: int
    """The last job that the server is known to have accepted. No rollback goes past it."""
    after: int
    """The last job that still counts. Later jobs were canceled."""


class JobHistory:
    """The jobs of one worker whose effect on its encoder state may have to be undone.

    Parameters
    ----------
    fresh : bool
        True if the worker was restarted during the run and lost its encoder state.
    """

    def __init__(self, fresh: bool):
        self._fresh = fresh
        self._delivered = -1
        self._jobs: deque[Job] = deque()
        self._lock = threading.Lock()

    def begin_job(self, job: Job) -> RollbackMark:
        """Register a starting job, and return the earlier jobs that its encoder state must reflect.

        The job's `fresh` flag is set if it starts from a reset encoder state.
        """
        with self._lock:
            while self._jobs and self._jobs[0].delivered:
                self._delivered = self._jobs.popleft().draw
            # A cancellation applies to all undelivered jobs of the worker.
            for index, earlier in enumerate(self._jobs):
                if earlier.status == JobStatus.CANCELLED:
                    self._jobs = deque(list(self._jobs)[:index])
                    break
            after = self._jobs[-1].draw if self._jobs else self._delivered
            job.fresh = self._fresh and after < 0
            self._jobs.append(job)
            return RollbackMark(self._delivered, after)

    @property
    def delivered(self) -> int:
        """Gradient index of the last accepted job, or −1 if none since the worker started."""
        with self._lock:
            return max((job.draw for job in self._jobs if job.delivered), default=self._delivered)

    @property
    def was_reset(self) -> bool:
        """True if the worker was restarted and the server has accepted none of its jobs since."""
        return self._fresh and self.delivered < 0

    def drop(self, job: Job) -> None:
        """Remove a failed job, which left the encoder state unchanged."""
        with self._lock:
            self._jobs.remove(job)


class EncoderState:
    """One worker's encoder state, with the copies needed to undo pending jobs.

    If `save_before` is called before every job, arrays that were handed out are never modified.

    Parameters
    ----------
    n_blocks : int
        Number of state vectors.
    dim : int
        Length of each vector.
    dtype : str
        Floating-point type.
    """

    def __init__(self, n_blocks: int, dim: int, dtype: str):
        self.blocks = np.zeros((n_blocks, dim, 1), dtype)
        self._saved: deque[tuple[int, np.ndarray]] = deque()
        self._lock = threading.Lock()

    def take_over(self, other: EncoderState) -> None:
        """Continue from the state of `other`, whose later changes do not affect this one."""
        with other._lock:
            self.blocks, self._saved = other.blocks, other._saved.copy()

    def roll_back(self, mark: RollbackMark) -> None:
        """Undo the encoder updates of the jobs after `mark.after`, and free unneeded copies."""
        with self._lock:
            while self._saved and self._saved[-1][0] > mark.after:
                self.blocks = self._saved.pop()[1]
            while self._saved and self._saved[0][0] <= mark.delivered:
                self._saved.popleft()

    def save_before(self, draw: int, result: np.ndarray | None = None) -> None:
        """Save the state before the job with gradient index `draw`; continue with a copy of it.

        If the job has already computed its new state, continue with that `result` instead.
        """
        with self._lock:
            self._saved.append((draw, self.blocks))
            self.blocks = self.blocks.copy() if result is None else result

    def after(self, draw: int) -> np.ndarray:
        """Return the encoder state as the job with gradient index `draw` left it."""
        with self._lock:
            return next((blocks for later, blocks in self._saved if later > draw), self.blocks)
