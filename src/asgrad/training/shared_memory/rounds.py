# mypy: allow-untyped-defs
"""Rounds that limit how far a thread of a shared-memory run gets ahead of the others.

Unless each thread has a free core, the operating system runs it for thousands of cheap jobs at a
time. On non-IID data, the model would then fit the shard of the thread that ran last.

Sleeping and waking cost more than a round of cheap jobs. If there are enough cores, a thread
therefore stays in its compiled loop, at most two rounds ahead, until another has to be waited for.
"""

from __future__ import annotations

import threading

import numpy as np

from asgrad._base.system import cpu_count
from asgrad.kernels import noinline
from asgrad.kernels.atomics import compare_and_swap, load_atomic, nanoseconds, store_atomic
from asgrad.methods.memory.constants import NEVER
from asgrad.problems.base import Problem
from asgrad.problems.partitioned import PartitionedProblem
from asgrad.problems.shared_data import has_shared_data
from asgrad.training.shared_memory.buffers import (
    DRAW,
    DRAW_LIMIT,
    LAST_DRAW,
    LINE,
    N_ROUNDS,
    ROUND_END,
    ROUND_LENGTH,
    STOP,
    WORKER,
)

# Softmax on digits, split by label, 8 threads on 2 cores: the accuracy is 20% without rounds, 92%
# with 16 jobs, and 97% with 4 or fewer. Rounds of 4 cost about 5 µs per job.
_ROUND_JOBS = 4
_SPIN_NANOSECONDS = 200_000  # longer than a thread takes to wake, or they would sleep in turns
# Spinning only delays a thread that waits for the same core. If it fails within this many rounds,
# as many follow without it. That is 1.3 to 2.6 times as fast with cheap jobs on busy cores.
_BACKOFF_ROUNDS = 16


def has_iid_data(problem: Problem) -> bool:
    """Return True if the workers' data is known to be the same, or to be split at random."""
    origin = problem._origin if isinstance(problem, PartitionedProblem) else None
    return has_shared_data(problem) or (origin is not None and origin.rule == "shuffled")


def choose_round_length(problem: Problem) -> int:
    """Return the number of jobs per thread and round; NEVER if the threads can run freely."""
    return NEVER if problem.n_workers == 1 or has_iid_data(problem) else _ROUND_JOBS


@noinline
def begin_own_round(cells, cursor):
    """Begin a thread's next round once all have begun its last. Return False if it must sleep.

    A thread that has spun for too long sets ROUND_END to its own count. The others stop there too.
    """
    own, deadline = N_ROUNDS + cursor[WORKER] * LINE, 0
    while cursor[DRAW] < cells[LAST_DRAW] and cells[own] < load_atomic(cells, ROUND_END):
        slowest = cells[own]
        for other in range(N_ROUNDS, cells.size, LINE):
            slowest = min(slowest, load_atomic(cells, other))
        if slowest == cells[own]:
            store_atomic(cells, own, slowest + 1)
            cursor[DRAW_LIMIT] = min(cursor[DRAW] + cells[ROUND_LENGTH], cells[LAST_DRAW])
            return True
        if deadline == 0:
            deadline = nanoseconds() + _SPIN_NANOSECONDS
        elif nanoseconds() > deadline:
            compare_and_swap(cells, ROUND_END, NEVER, cells[own])
    return False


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
        cells[ROUND_LENGTH] = length
        self._may_spin = length < NEVER and len(cursors) <= cpu_count()
        self._n_sleeping_rounds = 0
        self._finished: set[int] = set()
        self._changed = threading.Condition()

    def begin(self) -> None:
        """Begin a round. No thread may be running a job."""
        draws = [int(cursor[DRAW]) for cursor in self._cursors]
        last = self._share if min(draws) < self._share else NEVER
        self._cells[LAST_DRAW], self._cells[N_ROUNDS:] = last, 0
        has_failed = 0 < self._cells[ROUND_END] < _BACKOFF_ROUNDS
        self._n_sleeping_rounds = _BACKOFF_ROUNDS if has_failed else self._n_sleeping_rounds - 1
        self._cells[ROUND_END] = NEVER if self._may_spin and self._n_sleeping_rounds <= 0 else 0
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
            self._finished.discard(worker)  # after a pause, it may go on without the others
        return bool(self._cells[STOP] == 0)

    def wake(self) -> None:
        """Wake the waiting threads, so that they see that the run pauses or ends."""
        with self._changed:
            self._changed.notify_all()
