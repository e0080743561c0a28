"""What nodes have done, in the order in which they told it: of that a trace is made."""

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
"""A node's round, or a meeting: since when it computed, until when, and when it could go on."""
NO_PARTNER, LOST, ROLLBACK = -1, -2, -3
"""In place of whom it met: nobody, since there are rounds; the node was lost, at `done`; all nodes
have begun anew with this draw, and what stands above of it and later ones does not count."""
_CHUNK = 1 << 14


class NodeLog:
    """Rows of `NODE_LOG_DTYPE`; who writes sees to it that nobody else does."""

    def __init__(self, parts: list[np.ndarray] | None = None):
        self._parts = list(parts or [])
        self._rows: list[tuple[float, ...]] = []
        self.size = sum(part.size for part in self._parts)

    def add(self, *row: float) -> None:
        """Write a row."""
        self._rows.append(row)
        self.size += 1
        if len(self._rows) == _CHUNK:
            self.parts()

    def take(self) -> np.ndarray:
        """Return all rows, and begin anew."""
        parts, self._parts = self.parts(), []
        return np.concatenate([np.empty(0, NODE_LOG_DTYPE), *parts])

    def parts(self) -> list[np.ndarray]:
        """Return all rows, in arrays to which nothing is written any more."""
        if self._rows:
            self._parts.append(np.array(self._rows, NODE_LOG_DTYPE))
            self._rows = []
        return list(self._parts)


def valid_rows(parts: list[np.ndarray]) -> np.ndarray:
    """Return the rows that count."""
    rows = np.concatenate([np.empty(0, NODE_LOG_DTYPE), *parts])
    counts = np.ones(rows.size, bool)
    for place in np.flatnonzero(rows["other"] == ROLLBACK):
        counts[:place] &= rows["draw"][:place] < rows["draw"][place]
        counts[place] = False
    return rows[counts]
