"""Copy-on-write snapshots of a run's arrays, for checkpoints and evaluations.

A background thread copies the arrays, so taking a snapshot barely pauses the run. A lent snapshot
is not copied, which saves memory: the run waits for its release before it changes the arrays.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np

_CHUNK = 1 << 17  # values per chunk; a step waits for at most one chunk being copied


class Snapshot:
    """The arrays of a run at one point in time, copied by another thread as the run continues.

    Parameters
    ----------
    frozen : dict of str to numpy.ndarray or list of numpy.ndarray
        Arrays that stay unchanged until the snapshot is `released`. A list is stacked.
    changing : dict of str to numpy.ndarray
        Arrays that steps modify in place. Each chunk is copied by the background thread or, if that
        comes first, by a step that calls `save` before modifying it.
    steps : list of int
        Steps of the model versions in the snapshot.
    is_lent : bool, default False
        Whether the run calls `wait` instead of `save`, so that `borrow` need not copy.
    """

    def __init__(
        self,
        frozen: dict[str, np.ndarray | list[np.ndarray]],
        changing: dict[str, np.ndarray],
        steps: list[int],
        is_lent: bool = False,
    ):
        self.frozen = frozen
        self.steps = steps
        self.is_lent = is_lent
        self._released = threading.Event()
        if is_lent:
            self.frozen = {**frozen, **changing}
            changing = {}
        self._changing = {name: _CopyOnWrite(array) for name, array in changing.items()}

    @property
    def released(self) -> bool:
        """Whether the snapshot has finished reading the run's arrays."""
        return self._released.is_set()

    def release(self) -> None:
        """Give the arrays back to the run, and drop all references to them."""
        self.frozen = {}
        self._changing = {}
        self._released.set()

    def wait(self) -> None:
        """Block until the snapshot is released."""
        self._released.wait()

    def save(self, name: str, begin: int = 0, end: int | None = None) -> None:
        """Copy array `name`, or its range [begin, end), before a step modifies it."""
        if array := self._changing.get(name):
            array.save(begin, end)

    def arrays(self) -> dict[str, np.ndarray]:
        """Return copies of all arrays by name, and release the snapshot. Call it only once."""
        try:
            copies = {name: np.array(array) for name, array in self.frozen.items()}
            return copies | {name: array.copied() for name, array in self._changing.items()}
        finally:
            self.release()

    @contextmanager
    def borrow(self) -> Iterator[dict[str, np.ndarray]]:
        """Yield all arrays by name for reading, and release the snapshot afterwards.

        They are copies, unless `is_lent` is set: the run then waits instead of changing them.
        """
        try:
            if self.is_lent:
                yield {name: _stacked(array) for name, array in self.frozen.items()}
            else:
                yield self.arrays()
        finally:
            self.release()


def _stacked(arrays: np.ndarray | list[np.ndarray]) -> np.ndarray:
    """Return an array or a list of arrays as one array, without a copy if possible."""
    return arrays[0][None] if isinstance(arrays, list) and len(arrays) == 1 else np.asarray(arrays)


class _CopyOnWrite:
    """An array that steps modify in place, and its partially completed copy."""

    def __init__(self, array: np.ndarray):
        self._values = array.reshape(-1)
        self._copy = np.empty_like(array)
        n_chunks = -(-array.size // _CHUNK)
        # One lock per chunk: the copying thread would keep re-acquiring a single lock.
        self._locks = [threading.Lock() for _ in range(n_chunks)]
        self._is_saved = [False] * n_chunks

    def save(self, begin: int, end: int | None) -> None:
        """Copy the chunks that overlap [begin, end) and have not been copied yet."""
        end = self._values.size if end is None else end
        copy = self._copy.reshape(-1)
        for chunk in range(begin // _CHUNK, -(-end // _CHUNK)):
            with self._locks[chunk]:
                if not self._is_saved[chunk]:
                    span = slice(chunk * _CHUNK, (chunk + 1) * _CHUNK)
                    copy[span] = self._values[span]
                    self._is_saved[chunk] = True

    def copied(self) -> np.ndarray:
        """Return the array as it was when the snapshot was taken."""
        self.save(0, None)
        return self._copy
