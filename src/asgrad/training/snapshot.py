"""The numbers of a live run at one moment, copied beside the run."""

from __future__ import annotations

import threading

import numpy as np

_PIECE = 1 << 17  # numbers; a step waits for the copy of one such piece at most


class Snapshot:
    """Numbers at one moment; another thread copies them while the run goes on.

    Parameters
    ----------
    kept : dict of str to numpy.ndarray, or to a list of them
        What nobody changes until `ended`; a list stands for the array of its members.
    changing : dict of str to numpy.ndarray
        What steps change in place. It is copied in pieces by whoever comes first: the other thread,
        or a step that is about to change a piece, and `save`s it before.
    steps : list of int
        Of the model versions among what is kept.
    """

    def __init__(
        self,
        kept: dict[str, np.ndarray | list[np.ndarray]],
        changing: dict[str, np.ndarray],
        steps: list[int],
    ):
        self.frozen, self.steps = kept, steps
        self.released = False
        """Whether nothing of the run is read any more."""
        self._changing = {name: _Changing(array) for name, array in changing.items()}

    def save(self, name: str, begin: int = 0, end: int | None = None) -> None:
        """Copy numbers begin <= i < end, by default all, that a step is about to change, if they
        are wanted."""
        if name in self._changing:
            self._changing[name].save(begin, end)

    def arrays(self) -> dict[str, np.ndarray]:
        """Return copies of all, by name; to be called once."""
        try:
            copies = {name: np.array(array) for name, array in self.frozen.items()}
            return copies | {name: array.copied() for name, array in self._changing.items()}
        finally:
            self.released = True


class _Changing:
    """An array that steps change in place, and its copy, as far as there is one."""

    def __init__(self, array: np.ndarray):
        self._numbers, self._copy = array.reshape(-1), np.empty_like(array)
        n_pieces = -(-array.size // _PIECE)
        # A lock for each: with one for all the other thread would take it again and again.
        self._locks = [threading.Lock() for _ in range(n_pieces)]
        self._is_saved = [False] * n_pieces

    def save(self, begin: int, end: int | None) -> None:
        """Copy the pieces in which these numbers lie, unless that is done."""
        end = self._numbers.size if end is None else end
        copy = self._copy.reshape(-1)
        for piece in range(begin // _PIECE, -(-end // _PIECE)):
            with self._locks[piece]:
                if not self._is_saved[piece]:
                    place = slice(piece * _PIECE, (piece + 1) * _PIECE)
                    copy[place] = self._numbers[place]
                    self._is_saved[piece] = True

    def copied(self) -> np.ndarray:
        """Return the array as it was."""
        self.save(0, None)
        return self._copy
