"""What a worker's encoder remembers, in a live run: it moves with what was delivered alone.

A worker may be at its next job before the server has dealt with the last, and learns only then that
the last was called off. So it keeps what it remembered before each job whose fate is not known yet,
and whoever gives it jobs says with each of them which earlier ones still count.
"""

from __future__ import annotations

import threading
from collections import deque
from typing import NamedTuple, Protocol

import numpy as np

from asgrad.trace import JobStatus


class TrackedJob(Protocol):
    """What is looked at, and noted, in a job."""

    draw: int
    fate: JobStatus
    delivered: bool
    fresh: bool


class RollbackMark(NamedTuple):
    """Which jobs stand before one, by their draws, −1 for none."""

    delivered: int
    """The last that the server is known to have taken: nothing up to it need be undone."""
    after: int
    """The last that counts: those between were called off."""


class JobHistory:
    """The jobs of one worker that its memory has seen, as far as it may have to be undone.

    Parameters
    ----------
    fresh : bool
        The worker has forgotten what it remembered: it was started anew in the middle of a run.
    """

    def __init__(self, fresh: bool):
        self._fresh, self._delivered = fresh, -1
        self._jobs: deque[TrackedJob] = deque()
        self._changing = threading.Lock()

    def begin_job(self, job: TrackedJob) -> RollbackMark:
        """Let a job start; say what stands before it, and note in it if that is forgotten."""
        with self._changing:
            while self._jobs and self._jobs[0].delivered:
                self._delivered = self._jobs.popleft().draw
            # Whatever was called off, all that its worker had not delivered was.
            for place, earlier in enumerate(self._jobs):
                if earlier.fate == JobStatus.CANCELLED:
                    self._jobs = deque(list(self._jobs)[:place])
                    break
            after = self._jobs[-1].draw if self._jobs else self._delivered
            job.fresh = self._fresh and after < 0
            self._jobs.append(job)
            return RollbackMark(self._delivered, after)

    @property
    def delivered(self) -> int:
        """The last job, by its draw, that the server has taken; −1 for none since it began anew."""
        with self._changing:
            return max((job.draw for job in self._jobs if job.delivered), default=self._delivered)

    @property
    def was_reset(self) -> bool:
        """Whether the next job that the server takes is the first since the worker began anew."""
        return self._fresh and self.delivered < 0

    def drop(self, job: TrackedJob) -> None:
        """Forget a job that has failed: it has moved nothing."""
        with self._changing:
            self._jobs.remove(job)


class EncoderState:
    """The blocks that one worker remembers, and those before jobs that may have to be undone.

    With `keep` before every job no block changes that anybody else has been given.
    """

    def __init__(self, n_blocks: int, dim: int, dtype: str):
        self.blocks = np.zeros((n_blocks, dim, 1), dtype)
        self._before: deque[tuple[int, np.ndarray]] = deque()
        self._changing = threading.Lock()

    def roll_back(self, mark: RollbackMark) -> None:
        """Undo what came after the last job that counts."""
        with self._changing:
            while self._before and self._before[-1][0] > mark.after:
                self.blocks = self._before.pop()[1]
            while self._before and self._before[0][0] <= mark.delivered:
                self._before.popleft()

    def save_before(self, draw: int) -> None:
        """Keep what is remembered before a job."""
        with self._changing:
            self._before.append((draw, self.blocks))
            self.blocks = self.blocks.copy()

    def after(self, draw: int) -> np.ndarray:
        """Return what was remembered after a job, and before the next."""
        with self._changing:
            return next((blocks for later, blocks in self._before if later > draw), self.blocks)
