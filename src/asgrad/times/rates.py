"""Transfer times that follow a log of each worker's bandwidth."""

from __future__ import annotations

import math
import os
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import ClassVar

import numpy as np

from asgrad._base.tables.decisions import UNSTATED_ENCODING, compute_checksum, read_blocks
from asgrad._base.tables.durations import UNITS, parse_seconds
from asgrad._base.tables.names import category_key, sort_names
from asgrad._base.tables.summaries import names_aggregate
from asgrad.errors import AsgradError, UnknownNameError, short_repr
from asgrad.times.base import Clock
from asgrad.times.job_parts import COMPUTING
from asgrad.times.measured import Measured
from asgrad.times.rate_logs import rate_seconds, start_at_random

_UNIX_TIME = 1e9  # seconds: a log of 32 years, or the year 2001
_UNITS = {
    "until": "(in )?(s|secs?|seconds)",
    "rate": r"(in )?((?-i:B)|bytes?)(/| per )s(ec(ond)?)?",
}
_FORMAT = (
    "The columns must be worker, until (seconds since the log's start) and rate (bytes per second: "
    "125000 for 1 Mbit/s)."
)


@dataclass(frozen=True)
class FromRates(Measured):
    """Each worker's bandwidth follows a log, which repeats; for `Uplink` and `Downlink` only.

    Parameters
    ----------
    path : str
        A CSV or Excel file with the columns worker, until and rate. A rate, in bytes per second,
        holds from the worker's previous row, or from 0, until this many seconds after the start of
        the run. A message waits while the rate is 0. Workers are ordered as in `FromTable`.
    start : {"", "first", "random"}
        Where a run enters the log. With "random", each seed draws a point for each worker, at the
        same share of its logs for both directions. The default is the first row, with a warning if
        that can bias a comparison. Use "first" if the workers were recorded together and share
        their bad periods.
    """

    path: str = ""
    start: str = field(default="", kw_only=True)

    name: ClassVar[str] = "from-rates"
    _is_table: ClassVar[bool] = True

    @property
    def source(self) -> str:
        """The path of the log."""
        return str(self.path)

    def _get_file(self) -> Path:
        return Path(os.path.expanduser(self.path))

    def measured(self) -> list[np.ndarray]:
        """Read each worker's times, followed by the bytes that it can send until each of them."""
        logs: dict[str, list[tuple[float, float]]] = {}
        for location, name, until, rate in self._read_rows():
            before, total = logs.setdefault(name, [(0.0, 0.0)])[-1]
            if until < before:
                raise AsgradError(
                    f"FromRates: {location}: a worker's rows must be sorted by until, got "
                    f"{until:.15g} after {before:.15g}."
                )
            logs[name].append((until, total + (until - before) * rate))
        if not logs:
            raise AsgradError(f"FromRates: {self.path} has no rows. {_FORMAT}")
        for name, log in logs.items():
            if not 0 < log[-1][1] < math.inf:
                raise AsgradError(
                    f"FromRates: {self.path}: every worker needs a period with a finite rate > 0, "
                    f"but {short_repr(name)} sends {log[-1][1]:g} bytes in all."
                )
        names = sort_names("FromRates", self.source, logs, vars(self)["_is_by_value"])
        vars(self)["_names"] = tuple(names)
        return [np.array(logs[name]).T.ravel() for name in names]

    def _read_rows(self) -> Iterator[tuple[str, str, float, float]]:
        """Yield the location, the worker, the time and the rate of each row."""
        if not isinstance(self.path, str | Path) or not str(self.path):
            raise AsgradError(
                "FromRates: path must name a file, as in from-rates:up.csv, got "
                f"{short_repr(self.path)}."
            )
        spellings: dict[str, str] = {}
        from asgrad._base.tables.worker_rows import read_worker_rows  # imports pyarrow

        key, stored = "", vars(self).get("_stored")
        with suppress(OSError, ValueError):  # reading the log reports it
            key = compute_checksum(read_blocks(self._get_file()), self.name)
        known = [] if stored is None else [stored.get(key, {}).get("encoding", UNSTATED_ENCODING)]
        try:
            grid, rows = read_worker_rows("FromRates", self.path, _UNITS, known)
        except UnknownNameError as error:
            raise UnknownNameError(f"{error} {_FORMAT}") from None
        vars(self)["_notes"] = grid.notes
        by_value = vars(self)["_is_by_value"] = stored is None or "by value" in stored.get(key, {})
        found = {"encoding": grid.layout.get("encoding"), "by value": by_value}
        vars(self)["_readings"] = {key: {name: value for name, value in found.items() if value}}
        for location, name, cells in rows:
            prefix = f"FromRates: {location}"
            if names_aggregate(name):
                grid.notes.append(f"skipped {short_repr(name)} as a total or an average")
                continue
            first = spellings.setdefault(category_key(name) if name[1:] else name, name)
            if first != name:
                grid.notes.append(f"read {first!r} and {name!r} as one worker")
            until = parse_seconds(cells[0], UNITS["s"])
            if until is None or not 0 <= float(until) < _UNIX_TIME:
                raise AsgradError(
                    f"{prefix}: until must be the seconds since the start of the run, got "
                    f"{short_repr(cells[0])}."
                )
            rate = math.nan
            with suppress(ValueError):
                rate = float(cells[1])
            if not 0 <= rate < math.inf:
                raise AsgradError(
                    f"{prefix}: rate must be a plain number of bytes per second >= 0, got "
                    f"{short_repr(cells[1])}."
                )
            if not name:
                raise AsgradError(f"{prefix}: the worker is missing.")
            yield location, first, float(until), rate

    def _adapt_clock(self, clock: Clock) -> Clock:
        if COMPUTING in self._job_parts:
            raise AsgradError(
                f"FromRates: a log of rates times only messages. Use fixed+uplink:{self.label}"
            )
        if (start := self.start) == "random":
            return start_at_random(clock, 1)
        if start not in ("", "first"):
            raise AsgradError(f"FromRates: start must be first or random, got {short_repr(start)}.")
        return clock._replace(seconds=rate_seconds)
