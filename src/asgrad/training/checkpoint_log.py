"""The event log in a checkpoint folder, stored in segment files that checkpoints share."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np

from asgrad._base.files import (
    explain_write_errors,
    read_arrays,
    replace_path,
    write_arrays,
)
from asgrad.training.event_log import DECISION_DTYPE, EVENT_DTYPE, EventLog, LogChunk

LOG_FOLDER = "journal"
_MIN_SEGMENT_EVENTS = 1 << 14  # a shorter last segment is rewritten together with the new events


class LogSegment(NamedTuple):
    """One file of the stored event log. A checkpoint lists these fields in its metadata."""

    name: str
    n_events: int
    n_decisions: int
    checksum: int


class SegmentStore:
    """The event log on disk, stored as consecutive write-once segment files.

    Parameters
    ----------
    folder : Path
        The checkpoint folder.
    segments : list of LogSegment
        The files that exist already.
    """

    def __init__(self, folder: Path, segments: list[LogSegment]):
        self._folder = folder / LOG_FOLDER
        self._segments = segments

    def write(self, chunks: Sequence[LogChunk]) -> list[LogSegment]:
        """Write the events of the log `chunks` that are not yet on disk; return all segments."""
        n_events = sum(chunk.n_events for chunk in chunks)
        with explain_write_errors(self._folder):
            self._folder.mkdir(parents=True, exist_ok=True)
            existing = {path.name for path in self._folder.iterdir()}
            if not all(segment.name in existing for segment in self._segments):
                self._segments = []  # a segment was deleted externally: rewrite the entire log
            if sum(segment.n_events for segment in self._segments) != n_events:
                retained = list(self._segments)
                if retained and retained[-1].n_events < _MIN_SEGMENT_EVENTS:
                    retained.pop()
                self._segments = [*retained, self._write_segment(chunks, retained)]
        return list(self._segments)

    def _write_segment(self, chunks: Sequence[LogChunk], earlier: list[LogSegment]) -> LogSegment:
        """Write the part of the event log that follows the `earlier` segments to a new file."""
        first = sum(segment.n_events for segment in earlier)
        events = _concatenate_tail(chunks, 0, first)
        decisions = _concatenate_tail(chunks, 1, sum(segment.n_decisions for segment in earlier))
        name = f"{first:012d}-{sum(chunk.n_events for chunk in chunks):012d}.safetensors"
        temporary = self._folder / f"{name}.writing"
        arrays = {"events": events.view(np.uint8), "said": decisions.view(np.uint8)}
        try:
            checksum = write_arrays(temporary, arrays)
            replace_path(temporary, self._folder / name)
        finally:  # on a full disk, leftovers of failed attempts would use up any freed space
            temporary.unlink(missing_ok=True)
        return LogSegment(name, events.size, decisions.size, checksum)

    def prune(self, needed: set[str]) -> None:
        """Delete the segments whose names are not in `needed`."""
        for path in self._folder.iterdir():
            if path.name not in needed:
                path.unlink(missing_ok=True)


def _concatenate_tail(chunks: Sequence[LogChunk], column: int, skipped: int) -> np.ndarray:
    """Concatenate the events (column 0) or decisions (column 1), omitting the first `skipped`."""
    arrays = []
    for chunk in chunks:
        size = chunk.n_decisions if column else chunk.n_events
        if skipped < size:
            arrays.append(chunk.arrays()[column][skipped:])
        skipped = max(skipped - size, 0)
    return np.concatenate(arrays) if arrays else np.zeros(0, (EVENT_DTYPE, DECISION_DTYPE)[column])


def read_segments(folder: Path, segments: list[LogSegment], events: np.dtype) -> list[LogChunk]:
    """Read and verify a checkpoint's event log files, whose records have dtype `events`."""
    loaded = (
        read_arrays(folder / LOG_FOLDER / name, expected) for name, _, _, expected in segments
    )
    return EventLog().spill_excess(
        LogChunk.from_arrays(arrays["events"].view(events), arrays["said"].view(DECISION_DTYPE))
        for arrays in loaded
    )
