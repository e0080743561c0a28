"""Rounds that limit how far a thread of a shared-memory run gets ahead of the others.

With more threads than cores, the operating system runs each thread for thousands of cheap jobs at a
time. On non-IID data, the model would then fit the shard of the thread that ran last.
"""

from __future__ import annotations

import threading

import numpy as np

from asgrad._base.system import cpu_count
from asgrad.methods.memory.constants import NEVER
from asgrad.problems.base import Problem
from asgrad.problems.partitioned import PartitionedProblem
from asgrad.training.missing_workers import has_shared_data
from asgrad.training.shared_memory.buffers import DRAW, DRAW_LIMIT, STOP, WORKER

# Softmax on digits, split by label, 8 threads on 2 cores: the accuracy is 20% without rounds, 92%
# with 16 jobs, and 97% with 4 or fewer. Rounds of 4 cost about 5 µs per job.
_ROUND_JOBS = 4


def has_iid_data(problem: Problem) -> bool:
    """Return True if the workers' data is known to be the same, or to be split at random."""
    origin = problem._origin if isinstance(problem, PartitionedProblem) else None
    return has_shared_data(problem) or (origin is not None and origin.rule == "shuffled")


def choose_round_length(problem: Problem) -> int:
    """Return the number of jobs per thread and round; NEVER if the threads can run freely."""
    return NEVER if problem.n_workers <= cpu_count() or has_iid_data(problem) else _ROUND_JOBS


class Rounds:
    """Limits the jobs of each thread, and raises all limits once every thread has met its own.

    Parameters
    ----------
    cursors : list of numpy.ndarray
        The cursor of each thread.
    cells : numpy.ndarray
        The counters and flags that the threads share.
    length : int
        Number of jobs per thread in a round, or NEVER.
    share : int
        Number of jobs that no thread may exceed before all have done them, or NEVER.
    """

    def __init__(self, cursors: list[np.ndarray], cells: np.ndarray, length: int, share: int):
        self._cursors, self._cells = cursors, cells
        self._length, self._share = length, share
        self._finished: set[int] = set()
        self._changed = threading.Condition()

    def begin(self) -> None:
        """Begin a round. No thread may be running a job."""
        draws = [int(cursor[DRAW]) for cursor in self._cursors]
        last = self._share if min(draws) < self._share else NEVER
        for cursor, draw in zip(self._cursors, draws, strict=True):
            cursor[DRAW_LIMIT] = min(draw + self._length, last)

    def await_next(self, cursor: np.ndarray) -> bool:
        """Wait for the next round, and return True once it has begun.

        Return False if the thread with this `cursor` has jobs left, or the run pauses or ends.
        """
        worker = int(cursor[WORKER])
        with self._changed:
            if cursor[DRAW] < cursor[DRAW_LIMIT]:
                return False
            self._finished.add(worker)
            if len(self._finished) == len(self._cursors):
                self._finished.clear()
                self.begin()
                self._changed.notify_all()
            self._changed.wait_for(lambda: worker not in self._finished or self._cells[STOP] != 0)
        return bool(self._cells[STOP] == 0)

    def wake(self) -> None:
        """Wake the waiting threads, so that they see that the run pauses or ends."""
        with self._changed:
            self._changed.notify_all()
