"""The journal of a live run: what its server was told, and what its method decided on it.

Both fix the run but for its numbers. From the journal the trace is written in the end, and a server
is brought back to where a checkpoint was taken; nothing else is kept of what is past.
"""

from __future__ import annotations

import os
import tempfile
import threading
import weakref
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import BinaryIO, NamedTuple

import numpy as np


class EventKind(IntEnum):
    """What a server can be told."""

    RUN_STARTED = 0
    """The first jobs are assigned."""
    ARRIVED = 1
    ARRIVED_IN_BATCH = 2
    """The jobs that are assigned now wait for ALL_TAKEN."""
    BATCH_ENDED = 3
    LOST = 4
    """A job's worker failed."""
    LEFT = 5
    """A worker takes no more jobs, until it has JOINED."""
    JOINED = 6
    STARTED = 7
    """When a job that was called off had begun, which is heard of later."""
    TIMER_FIRED = 8
    """An alarm of the method went off; its number stands in the worker's place."""
    SENT = 9
    """When a job's gradient was sent, which stands in the place of its start."""
    ENCODER_RESET = 10
    """Before the job that arrives next, its worker had forgotten what its encoder remembered."""


EVENT_DTYPE = np.dtype(
    [
        ("kind", np.int8),
        ("worker", np.int32),
        ("row", np.int64),
        ("time", np.float64),
        ("start_time", np.float64),
        ("n_said", np.int32),
    ]
)
DECISION_DTYPE = np.dtype([("code", np.int8), ("target", np.int32), ("weight", np.float64)])
_CHUNK = 1 << 16  # events
_IN_MEMORY = 4  # chunks; older ones lie in temporary files


class LogPage(NamedTuple):
    """Where events are written, one chunk."""

    events: np.ndarray
    decisions: np.ndarray
    filled: np.ndarray
    """int64: how many of either are filled."""


class _Spool:
    """A temporary file of filled pages, one after the other; it vanishes with the process."""

    def __init__(self) -> None:
        self._file: BinaryIO = tempfile.TemporaryFile()  # noqa: SIM115
        self._lock = threading.Lock()  # a checkpoint may be written beside the run
        weakref.finalize(self, self._file.close)

    def append(self, arrays: Sequence[np.ndarray]) -> int:
        """Write arrays; return where they begin."""
        with self._lock:
            begin = self._file.seek(0, os.SEEK_END)
            for array in arrays:
                self._file.write(array.tobytes())
            self._file.flush()
        return begin

    def read(self, begin: int, size: int) -> np.ndarray:
        """Return so many bytes, uint8."""
        with self._lock:
            self._file.seek(begin)
            return np.frombuffer(bytearray(self._file.read(size)), np.uint8)


@dataclass(frozen=True)
class LogChunk:
    """A part of a journal, which is written to no more; in memory, or in a file."""

    n_events: int
    n_decisions: int
    events: np.ndarray | None = None
    decisions: np.ndarray | None = None
    spool: _Spool | None = None
    begin: int = 0
    """Where it stands in the file."""
    kind: np.dtype = EVENT_DTYPE
    """Of the events there."""

    @classmethod
    def of(cls, events: np.ndarray, said: np.ndarray) -> LogChunk:
        """Return a part in memory."""
        return cls(events.size, said.size, events, said)

    def arrays(self) -> tuple[np.ndarray, np.ndarray]:
        """Return the events, EVENTS, and what was said on them, SAID."""
        if self.spool is not None:
            edge = self.n_events * self.kind.itemsize
            content = self.spool.read(self.begin, edge + self.n_decisions * DECISION_DTYPE.itemsize)
            return content[:edge].view(self.kind), content[edge:].view(DECISION_DTYPE)
        assert self.events is not None
        assert self.decisions is not None
        return self.events, self.decisions


class EventLog:
    """The journal of a run that is under way: filled parts, and a page."""

    def __init__(self) -> None:
        self._parts: list[LogChunk] = []
        self._spool: _Spool | None = None
        self.page = LogPage(np.empty(0, EVENT_DTYPE), np.empty(0, DECISION_DTYPE), np.zeros(2, np.int64))

    @property
    def n_events(self) -> int:
        """How many events there are."""
        return sum(part.n_events for part in self._parts) + int(self.page.filled[0])

    def chunks(self) -> list[LogChunk]:
        """Return all that was written; what is written later changes none of it."""
        n_events, n_said = self.page.filled.tolist()
        return [*self._parts, LogChunk.of(self.page.events[:n_events], self.page.decisions[:n_said])]

    def read(self, parts: list[LogChunk]) -> None:
        """Begin with what another journal held."""
        self._parts = parts

    def new_page(self, n_said: int) -> None:
        """Turn to a new page, with room for so many decisions on one event."""
        if self.page.filled[0]:
            self._parts = self.chunks()
        size = max(4 * _CHUNK, n_said)
        self.page = LogPage(np.empty(_CHUNK, EVENT_DTYPE), np.empty(size, DECISION_DTYPE), np.zeros(2, np.int64))
        for place in range(len(self._parts) - _IN_MEMORY):
            if self._parts[place].spool is None:
                self._parts[place] = self._spilled(self._parts[place])

    def spill_excess(self, parts: Iterable[LogChunk]) -> list[LogChunk]:
        """Return parts that are read one after the other; but for the first, in a file.

        Before a run goes on: it would wait for all of them to be written.
        """
        found, room = [], _IN_MEMORY * _CHUNK
        for part in parts:
            room -= part.n_events
            found.append(part if room >= 0 else self._spilled(part))
        return found

    def _spilled(self, part: LogChunk) -> LogChunk:
        """Return a part that lies in the journal's temporary file, of which there is one."""
        try:
            self._spool = self._spool or _Spool()
            begin = self._spool.append(arrays := part.arrays())
        except OSError:  # a full disk: memory may yet do
            return part
        return LogChunk(
            part.n_events, part.n_decisions, spool=self._spool, begin=begin, kind=arrays[0].dtype
        )
