"""The job log of a decentralized run, from which its trace is built."""

from __future__ import annotations

import numpy as np

NODE_LOG_DTYPE = np.dtype(
    [
        ("node", np.int32),
        ("other", np.int32),
        ("draw", np.int64),
        ("started", np.float64),
        ("ended", np.float64),
        ("done", np.float64),
    ]
)
"""A row of the job log: one gradient of a node, followed by its averaging with neighbors.

`other` is the partner, and `draw` is the gradient's index within the node. `started` and `ended`
are the times of the gradient computation, and `done` is the end of the averaging.
"""
NO_PARTNER, LOST, ROLLBACK = -1, -2, -3
"""Special values of the `other` field.

NO_PARTNER marks a job of a round-based method. LOST means that the node failed at time `done`.
ROLLBACK means that all nodes restarted from `draw`, which invalidates earlier rows with that draw
or a later one.
"""
_CHUNK = 1 << 14


class NodeLog:
    """An append-only log of `NODE_LOG_DTYPE` rows. Callers must synchronize access."""

    def __init__(self, parts: list[np.ndarray] | None = None):
        self._parts = list(parts or [])
        self._rows: list[tuple[float, ...]] = []
        self.size = sum(part.size for part in self._parts)

    def add(self, *row: float) -> None:
        """Append a row, given as the values of the fields of `NODE_LOG_DTYPE`."""
        self._rows.append(row)
        self.size += 1
        if len(self._rows) == _CHUNK:
            self.parts()

    def take(self) -> np.ndarray:
        """Return all rows and clear the log."""
        parts = self.parts()
        self._parts = []
        return join_rows(parts)

    def parts(self) -> list[np.ndarray]:
        """Return all rows as a list of arrays that later appends do not change."""
        if self._rows:
            self._parts.append(np.array(self._rows, NODE_LOG_DTYPE))
            self._rows = []
        return list(self._parts)


def join_rows(parts: list[np.ndarray]) -> np.ndarray:
    """Concatenate the arrays of a job log, of which there may be none."""
    return np.concatenate([np.empty(0, NODE_LOG_DTYPE), *parts])


def valid_rows(parts: list[np.ndarray]) -> np.ndarray:
    """Join the arrays of a job log, omitting the jobs that a later rollback has undone."""
    rows = join_rows(parts)
    valid = np.ones(rows.size, bool)
    for index in np.flatnonzero(rows["other"] == ROLLBACK):
        valid[:index] &= rows["draw"][:index] < rows["draw"][index]
        valid[index] = False
    return rows[valid]
