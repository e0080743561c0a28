"""Outages: workers are away for a while; the jobs that they have then are lost."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

import numpy as np
from numba import typeof, types

from asgrad._utils.text_io import read_csv
from asgrad.errors import AsgradError, ArgumentTypeError, as_number, safe_ndim, short_repr
from asgrad.kernels import compiled, inlined
from asgrad.kernels.random import mix, uniform
from asgrad.times.base import (
    CHANGES,
    NO_CHANGES,
    Changes,
    Clock,
    Scale,
    check_scale,
    expand_scale,
)
from asgrad.times.conditions import Condition

_OF_OUTAGES = 1 << 52  # a stream beside that of the times


@inlined
def next_change(changes, key, worker):
    """Return when a worker will go, or come back, next; infinity if it stays as it is.

    Change number 0 is its first going.
    """
    own = changes.own[worker]
    index = own["index"]
    own["index"] = index + 1
    if changes.moments.size > 0:
        place = own["first"] + index
        return changes.moments[place] if place < own["end"] else np.inf
    mean = own["uptime"] if index % 2 == 0 else own["downtime"]
    stream = np.int64(mix(mix(key, _OF_OUTAGES), worker))
    own["until"] -= mean * math.log(uniform(stream, index))
    return own["until"]


@compiled(types.int64(typeof(NO_CHANGES), types.int64, types.float64, *3 * (types.float64[::1],)))
def _list_outages(changes, key, end, worker, begin, back):
    """Write down the outages that begin by `end`, as far as there is room; return their number."""
    count = 0
    for who in range(changes.own.size):
        goes = next_change(changes, key, who)
        while goes <= end and goes < np.inf:
            returns = next_change(changes, key, who)
            if count < worker.size:
                worker[count], begin[count], back[count] = who, goes, returns
            count += 1
            goes = next_change(changes, key, who)
    return count


def outages_until(changes: Changes, key: int, end: float) -> np.ndarray:
    """Return the outages that begin by `end`: worker, begin and end of each, (3, n_outages).

    They stand by worker, then by time. `changes` are those of a run that has not begun.
    """
    size = 0
    while True:
        found = np.empty((3, size))
        size = _list_outages(changes._replace(own=changes.own.copy()), key, end, *found)
        if size <= found.shape[1]:
            return found


@dataclass(frozen=True)
class Outages(Condition):
    """Every worker is there for a while, then away for a while, by exponential times.

    The jobs of a worker that goes are lost, also a gradient on its way; a method that assigns jobs
    to any worker has others take them over, otherwise a worker gets one when it is back. A
    worker's encoder forgets what it remembered.

    Parameters
    ----------
    uptime, downtime : Scale > 0
        Mean time to failure and mean time to repair, in seconds: a number, one a worker, "linear"
        or "sqrt".
    """

    uptime: Scale = 100.0
    downtime: Scale = 10.0

    name: ClassVar[str] = "outages"
    about: ClassVar[str] = "outages"

    def __post_init__(self) -> None:
        for name in ("uptime", "downtime"):
            object.__setattr__(self, name, check_scale("Outages", name, getattr(self, name)))

    def add_to(self, clock: Clock, n_workers: int) -> Clock:
        """Return the clock with outages."""
        own = np.zeros(n_workers, CHANGES)
        for name in ("uptime", "downtime"):
            means = expand_scale("Outages", name, getattr(self, name), n_workers)
            if not (means > 0).all():
                raise AsgradError(f"Outages: {name} must be > 0, got {means.min():g}.")
            own[name] = means
        return clock._replace(changes=Changes(own, np.empty(0)))


@dataclass(frozen=True)
class ScheduledOutages(Condition):
    """Workers are away between given moments, in seconds.

    What becomes of their jobs `Outages` says.

    Parameters
    ----------
    workers : int >= 0, or several
    begins, ends : float >= 0, or several
        From when to when each is away, in seconds, one for each of `workers`, which may name a
        worker more than once; one number holds for all. An infinite end: for good.
    """

    workers: int | Sequence[int] = 0
    begins: float | Sequence[float] = 0.0
    ends: float | Sequence[float] = math.inf

    name: ClassVar[str] = "away"
    about: ClassVar[str] = "outages"

    def __post_init__(self) -> None:
        for name in ("workers", "begins", "ends"):
            value = getattr(self, name)
            if isinstance(value, str) or safe_ndim(value) > 1:
                raise ArgumentTypeError(
                    f"ScheduledOutages: {name} must be a number or several, got {short_repr(value)}."
                )
            numbers = tuple(
                as_number("ScheduledOutages", name, number) for number in _listed(value)
            )
            if name == "workers":  # counted, so that a label says 3 and not 3.0
                numbers = tuple(int(n) if n.is_integer() else n for n in map(float, numbers))
            if safe_ndim(value) == 1:
                object.__setattr__(self, name, numbers)
        sizes = {len(column) for column in self._columns() if isinstance(column, tuple)}
        if len(sizes) > 1 or 0 in sizes:
            raise AsgradError(
                "ScheduledOutages: workers, begins and ends must be equally many, or one for all, got "
                f"{' and '.join(map(str, sorted(sizes)))}."
            )

    def add_to(self, clock: Clock, n_workers: int) -> Clock:
        """Return the clock with these absences."""
        rows = np.transpose(np.broadcast_arrays(*map(np.atleast_1d, self._columns())))
        return clock._replace(
            changes=_changes((("ScheduledOutages", *row) for row in rows), n_workers)
        )

    def _columns(self) -> tuple[float | Sequence[float], ...]:
        """Return the numbers as they are given."""
        return self.workers, self.begins, self.ends


@dataclass(frozen=True)
class Availability(Condition):
    """Workers are away as an availability trace says, a CSV file of worker, begin and end.

    What becomes of their jobs `Outages` says.

    Parameters
    ----------
    path : str
        A file with the columns worker, begin, end, a row an absence, in seconds; an empty end: for
        good. Workers count from 0, or are called what a table of times calls them.
    """

    path: str = ""

    name: ClassVar[str] = "availability"
    about: ClassVar[str] = "outages"
    _names: ClassVar[tuple[str, ...]] = ()

    def called(self, names: tuple[str, ...]) -> Availability:
        """Return the same for workers that the file calls by these names."""
        known = dataclasses.replace(self)
        vars(known)["_names"] = names  # no parameter: it follows from the times
        return known

    def add_to(self, clock: Clock, n_workers: int) -> Clock:
        """Return the clock with the absences of the file."""
        return clock._replace(changes=_changes(self._rows(), n_workers))

    def _rows(self) -> list[tuple[str, float, float, float]]:
        """Read the file."""
        if not isinstance(self.path, str | Path) or not str(self.path):
            raise AsgradError(
                "Availability: say from which file: availability:path=away.csv, got "
                f"{short_repr(self.path)}."
            )
        rows = []
        for place, name, (begin, end) in read_csv(
            "Availability", self.path, "worker", ["begin", "end"]
        ):
            owner = f"Availability: {place}"
            if self._names and name not in self._names:
                raise AsgradError(
                    f"{owner}: worker must be one of the table of times, {short_repr(self._names)}, got "
                    f"{name!r}."
                )
            try:
                worker = self._names.index(name) if self._names else float(name)
                rows.append((owner, worker, float(begin), float(end or math.inf)))
            except ValueError as error:
                raise AsgradError(
                    f"{owner}: worker, begin and end must be numbers, got "
                    f"{short_repr([name, begin, end])}."
                ) from error
        return rows


def _listed(value: float | Sequence[float]) -> Sequence[float]:
    """Return one number, or several, as a sequence."""
    return tuple(np.ravel(value).tolist())


def _changes(rows: Iterable[Any], n_workers: int) -> Changes:
    """Return the changes that absences come to: of every worker apart, rising.

    Of each are given who says so, for errors, its worker, begin and end.
    """
    absences: list[list[tuple[float, float, str]]] = [[] for _ in range(n_workers)]
    for owner, worker, begin, end in rows:
        if not (0 <= worker < n_workers and worker == int(worker)):
            raise AsgradError(
                f"{owner}: worker must be an integer in [0, {n_workers - 1}], got {worker:g}."
            )
        if not (0 <= begin < end and begin < math.inf):
            raise AsgradError(
                f"{owner}: an absence must begin at 0 or later and before it ends, got {begin:g} "
                f"to {end:g} for worker {worker:g}."
            )
        absences[int(worker)].append((begin, end, owner))
    moments: list[float] = []
    own = np.zeros(n_workers, CHANGES)
    for worker, spans in enumerate(absences):
        own["first"][worker] = len(moments)
        latest = -math.inf
        for begin, end, owner in sorted(spans):
            if not begin > latest:
                raise AsgradError(
                    f"{owner}: absences of a worker must lie apart, got one at {begin:g} before "
                    f"another's end, {latest:g}, for worker {worker}."
                )
            moments += [begin, end]
            latest = end
        own["end"][worker] = len(moments)
    return Changes(own, np.array([*moments, math.inf], float))
