"""The check that a resumed run in virtual time draws the same transfer times."""

from __future__ import annotations

import math
import zlib
from collections.abc import Iterable, Mapping
from functools import partial
from typing import Any

import numpy as np

from asgrad.errors import AsgradError
from asgrad.kernels import is_builtin, is_compiled
from asgrad.times.base import Clock
from asgrad.times.links import DOWN, UP, message_seconds
from asgrad.trace import Jobs
from asgrad.training.workers.base import Job


class TransferTimes:
    """Remembers the arrays of the links' time models, and the last message of a user's model."""

    def __init__(self, timing: Clock):
        self._transfers = timing.transfers
        self._is_used = bool(timing._varying_directions)
        self._last: dict[tuple[int, int], tuple[int, float, float]] = {}
        """The draw, the start and the seconds of a message, by direction and worker."""
        self._checksums = [
            zlib.crc32(np.concatenate([own.scales, own.shapes, own.factors]).data)
            for _, own in timing.transfers
        ]
        transfers = list(timing.transfers)
        for direction, (seconds, own) in enumerate(transfers):
            if seconds and not (is_compiled(seconds) and is_builtin(seconds)):
                transfers[direction] = partial(self._draw, direction), own
        self.timing = timing._replace(transfers=tuple(transfers))
        """The timing with which the run must send its messages."""

    def _draw(
        self, direction: int, scales: np.ndarray, shape: float, key: int, worker: int, draw: int,
        start: float,
    ) -> float:  # fmt: skip
        seconds, own = self._transfers[direction]
        assert seconds is not None
        dense: float = seconds(scales, shape, key, worker, draw, start)
        self._last[direction, worker] = draw, start, float(dense * own.factors[worker])
        return dense

    def state(self) -> dict[str, Any]:
        """Return the entries of a checkpoint."""
        last = [[*link, *message] for link, message in self._last.items()]
        return {"transfers": {"checksums": self._checksums, "last": last}} if self._is_used else {}

    def restore(self, saved: Mapping[str, Any], past: Jobs, in_flight: Iterable[Job]) -> None:
        """Continue from the entries of a checkpoint, and raise if the times have changed."""
        if not (state := saved.get("transfers")):
            return
        self._last = {(row[0], row[1]): (row[2], row[3], row[4]) for row in state["last"]}
        transfers = self._transfers
        if any(seconds and not is_compiled(seconds) for seconds, _ in transfers):
            finishes = past.finish_time.copy()
            for job in in_flight:
                finishes[job.row] = job.finish_time
            self._repeat_calls(zip(past.worker, past.draw, past.assign_time, finishes, strict=True))
        if state["checksums"] != self._checksums or not all(
            math.isclose(message_seconds(*transfers[direction], worker, draw, start), seconds)
            for (direction, worker), (draw, start, seconds) in self._last.items()
        ):
            raise AsgradError(
                "train: a resumed run must have the same uplink and downlink times, but they have "
                "changed. Restore them, or start a new run from the saved model with x0 (--x0)."
            )

    def _repeat_calls(self, jobs: Iterable[tuple[int, int, float, float]]) -> None:
        """Rebuild the state of a user's time model, to which past messages start when queued."""
        queued = {
            (direction, worker, draw): time
            for worker, draw, assigned, finished in jobs
            for direction, time in ((DOWN, assigned), (UP, finished))
            if time < math.inf and (direction, worker) in self._last
        }
        for (direction, worker, draw), time in sorted(queued.items(), key=lambda item: item[1]):
            last_draw, last_start, _ = self._last[direction, worker]
            if draw <= last_draw:
                start = last_start if draw == last_draw else time
                message_seconds(*self._transfers[direction], worker, draw, start)
