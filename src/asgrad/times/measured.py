"""Times that workers took: of a recorded run, or of a table."""

from __future__ import annotations

import math
import os
from abc import abstractmethod
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

import numpy as np

from asgrad._utils.text_io import normalize_worker_name, column_index, read_csv
from asgrad.errors import AsgradError, UnknownNameError, warn, short_repr
from asgrad.kernels import compiled
from asgrad.kernels.random import Purpose, stream_key, uniform
from asgrad.times.base import SECONDS, AnyTimes, Clock, worker_key
from asgrad.trace import JobStatus, Trace

_FEW = 0.01  # of the jobs; so many may be missing among those that are measured


@compiled(SECONDS)
def _seconds(scales, shape, key, worker, draw, start):
    """One of the worker's measured times: scales holds n + 1 bounds, then the times."""
    first, end = int(scales[worker]), int(scales[worker + 1])
    return scales[first + int(uniform(worker_key(key, worker), draw) * (end - first))]


class Measured(AnyTimes):
    """Every job takes one of the times that its worker took, drawn uniformly."""

    @abstractmethod
    def measured(self) -> list[np.ndarray]:
        """Read how long every worker's jobs took, in seconds, float64.

        Raises
        ------
        AsgradError
            If they cannot be read, or a worker has none.
        """

    @property
    @abstractmethod
    def source(self) -> str:
        """Where the times are from."""

    @property
    def names(self) -> tuple[str, ...]:
        """What the workers are called there; none if they are numbers from 0."""
        self._measured_once()
        found: tuple[str, ...] = vars(self).get("_names", ())
        return found

    def begin(self, n_workers: int, seed: int) -> Clock:
        """Return the clock of a run; the draws follow from `seed`.

        Raises
        ------
        AsgradError
            If the times cannot be read, or are those of another number of workers.
        """
        times = self._measured_once()
        if len(times) != n_workers:
            called = f" They are {short_repr(self.names)[1:-1]}." if self.names else ""
            raise AsgradError(
                f"{type(self).__name__}: {self.source} has {len(times)} workers, {n_workers} are "
                f"wanted; ask for as many: --workers {len(times)}, in Python "
                f"n_workers={len(times)}.{called}"
            )
        bounds = n_workers + 1 + np.concatenate([[0], np.cumsum([took.size for took in times])])
        key = stream_key(seed, Purpose.TIMES)
        return Clock(np.concatenate([bounds, *times]), 0.0, key, _seconds, names=self.names)

    @property
    def n_workers(self) -> int:
        """Of how many workers they are."""
        return len(self._measured_once())

    def slowest(self) -> float:
        """Return the mean time of the worker whose mean is the largest, in seconds.

        Of the jobs that end: what never does has no time; 1 where no job does.
        """
        ended = [took[np.isfinite(took)] for took in self._measured_once()]
        return max((float(np.mean(took)) for took in ended if took.size), default=1.0)

    def _measured_once(self) -> list[np.ndarray]:
        """Return the times, read anew only where the file is another than when they were read."""
        stamp = self._stamp()
        kept: Any = vars(self).get("_kept")
        if stamp is None or kept is None or kept[0] != stamp:
            kept = stamp, self.measured()
            vars(self)["_kept"] = kept  # what is frozen are the parameters
        times: list[np.ndarray] = kept[1]
        return times

    def _stamp(self) -> Any:
        """Return what changes when the file does; None where that is not known."""
        return None


@dataclass(frozen=True)
class FromRun(Measured):
    """Every job takes one of the times that its worker took in a recorded run, drawn uniformly.

    Parameters
    ----------
    run : str
        The folder of a trace, or of a run that `asgrad train` wrote.
    """

    run: str = ""

    name: ClassVar[str] = "from-run"

    @property
    def source(self) -> str:
        """The folder."""
        return str(self.run)

    def _folder(self) -> Path:
        """Return where the trace stands."""
        folder = Path(os.path.expanduser(self.run))
        inside = folder / "trace"
        return inside if os.path.isdir(inside) else folder

    def _stamp(self) -> Any:
        """Return what changes when the trace does."""
        return _stamp_of(lambda: self._folder() / "jobs.parquet")

    def measured(self) -> list[np.ndarray]:
        """Read how long every worker's delivered jobs took."""
        if not isinstance(self.run, str | Path) or not str(self.run):
            raise AsgradError(
                "FromRun: say from which run, by its folder: from-run:run=runs/profile, got "
                f"{short_repr(self.run)}; a trace writes one with trace.save(folder)."
            )
        trace = Trace.load(self._folder())
        times = measured_times(trace)
        for worker, took in enumerate(times):
            if took.size == 0:
                raise AsgradError(
                    f"FromRun: worker {worker} delivered nothing in {self.run}; its times are not "
                    "known."
                )
        n_cut = int(
            ((trace.jobs.fate == JobStatus.CANCELLED) & ~np.isnan(trace.jobs.start_time)).sum()
        )
        n_begun = n_cut + sum(took.size for took in times)
        if n_cut > _FEW * n_begun:
            warn(
                f"FromRun: {trace.header.recipe} called off {n_cut} of {n_begun} jobs in "
                f"{self.run}, and times are those of the others, which were the faster ones; "
                "measure with asgrad profile, which lets all jobs end."
            )
        vars(self)["_names"] = tuple(trace.header.names)
        return times


@dataclass(frozen=True)
class FromTable(Measured):
    """Every job takes one of the times that a table has for its worker, drawn uniformly.

    Workers are named by integers without gaps, as 0, 1, 2 or 1, 2, 3, or by texts; they are taken
    in sorted order ("w10" stands before "w2").

    Parameters
    ----------
    path : str
        A CSV file with names of columns, also as a spreadsheet saves it, or a Parquet file; a row
        a job.
    worker : str
        The column that names the worker.
    seconds : str
        The column that says how long the job took; "inf" for one that never ended.
    """

    path: str = ""
    worker: str = "worker"
    seconds: str = "seconds"

    name: ClassVar[str] = "from-table"

    @property
    def source(self) -> str:
        """The file."""
        return str(self.path)

    def _stamp(self) -> Any:
        """Return what changes when the file does."""
        return _stamp_of(lambda: Path(os.path.expanduser(self.path)))

    def measured(self) -> list[np.ndarray]:
        """Read the times of the workers, in the order of their sorted names."""
        if not isinstance(self.path, str | Path) or not str(self.path):
            raise AsgradError(
                "FromTable: say from which file: from-table:path=times.csv, got "
                f"{short_repr(self.path)}."
            )
        path = Path(os.path.expanduser(self.path))
        found: dict[str, list[float]] = {}
        try:
            with path.open("rb") as file:
                is_parquet = file.read(4) == b"PAR1"
            rows = self._parquet(path) if is_parquet else self._csv()
            for place, name, said in rows:
                if not name:
                    raise AsgradError(f"FromTable: {place}: no worker is named.")
                found.setdefault(name, []).append(_duration(place, self.seconds, said))
        except UnknownNameError as error:
            raise UnknownNameError(
                f"{error} Say which are meant: from-table:{self.path},worker=...,seconds=..."
            ) from None
        except AsgradError:
            raise
        except (OSError, ValueError) as error:  # ValueError: no file can have such a name
            reason = getattr(error, "strerror", None) or str(error).splitlines()[0]
            raise AsgradError(f"FromTable: cannot read {self.path}: {reason}.") from error
        if not found:
            raise AsgradError(f"FromTable: {self.path} has no rows.")
        names = self._sorted(list(found))
        vars(self)["_names"] = tuple(names)
        return [np.array(found[name]) for name in names]

    def _csv(self) -> Iterator[tuple[str, str, Any]]:
        """Yield place, worker and seconds of every row of a CSV file."""
        for place, name, (said,) in read_csv("FromTable", self.path, self.worker, [self.seconds]):
            yield place, name, said

    def _parquet(self, path: Path) -> Iterator[tuple[str, str, Any]]:
        """Yield place, worker and seconds of every row of a Parquet file."""
        import pyarrow
        from pyarrow import parquet

        try:
            with parquet.ParquetFile(path) as file:
                header = file.schema_arrow.names
                columns = [
                    header[column_index(self.path, name, header)]
                    for name in (self.worker, self.seconds)
                ]
                table = file.read(columns)
        except pyarrow.ArrowException as error:
            reason = str(error).splitlines()[0]
            raise AsgradError(f"FromTable: {self.path} is no Parquet file: {reason}") from error
        kind = table[columns[0]].type
        types = pyarrow.types
        if types.is_dictionary(kind):
            kind = kind.value_type
        if not (types.is_integer(kind) or str(kind) in ("string", "large_string", "string_view")):
            raise AsgradError(
                f"FromTable: {self.path}: column {self.worker!r} must name workers by integers or "
                f"texts, got {kind}."
            )
        if types.is_timestamp(table[columns[1]].type) or types.is_date(table[columns[1]].type):
            raise AsgradError(
                f"FromTable: {self.path}: column {self.seconds!r} must say how long jobs took, got "
                f"{table[columns[1]].type}; give the end of each less its start, in seconds."
            )
        names, times = (table[name].to_pylist() for name in columns)
        for row, (name, said) in enumerate(zip(names, times, strict=True)):
            yield (
                f"{self.path}, row {row}",
                "" if name is None else normalize_worker_name(str(name).strip()),
                said,
            )

    def _sorted(self, names: list[str]) -> list[str]:
        """Return the workers' names in order, as numbers if all are integers."""
        try:
            names = sorted(names, key=int)
        except ValueError:
            return sorted(names)
        for number, name in enumerate(names, int(names[0])):
            if int(name) != number:
                raise AsgradError(
                    f"FromTable: {self.path}: there are workers {names[0]} to {names[-1]}, but "
                    f"worker {number} has no rows; number them without gaps, or name them by texts."
                )
        return names


def measured_at(path: str | Path) -> Measured | None:
    """Return the times that a run's folder or a table holds; None if nothing stands at the path."""
    place = os.path.expanduser(path)
    if not os.path.exists(place):
        return None
    return FromRun(place) if os.path.isdir(place) else FromTable(place)


def _stamp_of(find: Callable[[], Path]) -> Any:
    """Return what tells a file from what stood in its place before; None if there is none."""
    try:
        path = find()
        stat = path.stat()
    except (OSError, ValueError, TypeError):  # reading it says what is wrong
        return None
    return path.absolute(), stat.st_dev, stat.st_ino, stat.st_size, stat.st_mtime_ns


def _duration(place: str, column: str, said: Any) -> float:
    """Return a cell of the column of seconds as a number >= 0, which may be infinite."""
    try:
        number = float(said)
    except (TypeError, ValueError):
        number = math.nan
    if not number >= 0:
        raise AsgradError(f"FromTable: {place}: {column} must be a number >= 0, got {short_repr(said)}.")
    return number


def measured_times(trace: Trace) -> list[np.ndarray]:
    """Return for every worker the seconds of a gradient in each delivered job, float64.

    Where models and gradients take time on their way, that is part of them: a job then counts from
    its assignment, or from the end of the worker's job before, if that was later. Without a server
    it is not, since what a worker waits for there are its neighbours.
    """
    jobs, header = trace.jobs, trace.header
    has_server = not (header.own_models or header.method.partition(":")[0] == "defacto")
    ended = jobs.arrival_time if has_server else np.fmin(jobs.finish_time, jobs.arrival_time)
    delivered = jobs.delivered & ~np.isnan(jobs.start_time)
    began, times = jobs.start_time.copy(), []
    is_sent = has_server and not np.isnan(jobs.finish_time).all()
    for worker in range(trace.n_workers):
        rows = np.flatnonzero(jobs.worker == worker)
        if is_sent:
            ends = np.fmax.accumulate(np.append(-np.inf, jobs.arrival_time[rows]))[:-1]
            began[rows] = np.maximum(jobs.assign_time[rows], ends)
        rows = rows[delivered[rows]]
        times.append((ended[rows] - began[rows]) / jobs.work[rows])
    return times
