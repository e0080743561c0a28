# mypy: allow-untyped-defs
"""The model of the regularizer "lazy-l2", stored as x = s w with a scalar shrinkage s.

The step x ← (1 − γλ) x − γ g becomes s ← (1 − γλ) s, w ← w − γ g/s. Before w can overflow, s is
multiplied into it. Hogwild! threads share s. Each Downpour thread has its own until it merges.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import numpy as np

from asgrad.kernels import inlined
from asgrad.kernels.atomics import compare_and_swap, load_atomic
from asgrad.methods.memory.constants import DOWNPOUR, KIND, NEVER, SEQUENTIAL
from asgrad.training.shared_memory.buffers import (
    FROZEN,
    LOCAL_SHRINKAGE,
    SHRINKAGE,
    WRITTEN_SINCE_EXCHANGE,
    SharedBuffers,
)

_MIN_SHRINKAGE = 1e-9


@inlined
def get_shrinkage(shared, private):
    """Return s. Call it after reading w, which grows while a thread is preempted."""
    if shared.settings[KIND] == DOWNPOUR:
        return np.int64(private.cursor[LOCAL_SHRINKAGE]).view(np.float64)
    return np.int64(load_atomic(shared.cells, SHRINKAGE)).view(np.float64)


@inlined
def shrink(shared, private, strength):
    """Apply the regularizer's part of the thread's current step to s, and return the new s."""
    factor = 1.0 - np.float64(strength) * private.stepsizes[0] * private.scale[0]
    if factor == 0:  # γλ = 1; this is within its rounding error
        factor = np.float64(np.finfo(private.scale.dtype).eps) / 2
    while True:
        old = np.float64(get_shrinkage(shared, private))
        new = np.float64(old * factor)
        if shared.settings[KIND] == DOWNPOUR:
            private.cursor[LOCAL_SHRINKAGE] = new.view(np.int64)
            if abs(new) < _MIN_SHRINKAGE:
                private.cursor[WRITTEN_SINCE_EXCHANGE] = NEVER
        elif shared.settings[SEQUENTIAL]:
            shared.cells[SHRINKAGE] = new.view(np.int64)
        elif not compare_and_swap(shared.cells, SHRINKAGE, old.view(np.int64), new.view(np.int64)):
            continue
        return new


@inlined
def must_yield(shared, private):
    """Return True if the thread must leave its loop, for `ShrunkModel` to read or rescale w."""
    if shared.settings[KIND] == DOWNPOUR:
        return False
    is_small = abs(get_shrinkage(shared, private)) < _MIN_SHRINKAGE
    return is_small or load_atomic(shared.cells, FROZEN) != 0


class ShrunkModel:
    """Keeps Hogwild! threads out of their compiled loop while all of w is read or rescaled."""

    def __init__(self, shared: SharedBuffers, n_threads: int):
        self._weights = shared.models[0, : shared.dim]
        self._cells = shared.cells
        self._shrinkage = shared.cells[SHRINKAGE : SHRINKAGE + 1].view(np.float64)
        self._entrance = threading.Lock()
        self._locks = [threading.Lock() for _ in range(n_threads)]

    @contextmanager
    def frozen(self) -> Iterator[float]:
        """Make the threads wait after their current jobs, and yield s."""
        with self._entrance, ExitStack() as stack:
            self._cells[FROZEN] = 1
            try:
                for lock in self._locks:
                    stack.enter_context(lock)
                yield float(self._shrinkage[0])
            finally:
                self._cells[FROZEN] = 0

    @contextmanager
    def stepping(self, thread: int) -> Iterator[None]:
        """Rescale the model if that is due, and let `thread` take steps."""
        if abs(self._shrinkage[0]) < _MIN_SHRINKAGE:
            with self.frozen() as shrinkage:
                if abs(shrinkage) < _MIN_SHRINKAGE:  # unless another thread came first
                    self._weights *= shrinkage
                    self._shrinkage[0] = 1.0
        with self._entrance:
            self._locks[thread].acquire()
        try:
            yield
        finally:
            self._locks[thread].release()

    def state(self) -> dict[str, np.ndarray]:
        """Return s and w of a paused run, because resuming from s w would round differently."""
        return {"shrinkage": self._shrinkage.copy(), "unshrunk_model": self._weights.copy()}

    def restore(self, state: dict[str, np.ndarray]) -> None:
        """Set s and w to those of a checkpoint."""
        self._shrinkage[:], self._weights[:] = state["shrinkage"], state["unshrunk_model"]
