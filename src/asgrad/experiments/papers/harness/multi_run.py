"""Experiments that consist of separate runs, saved one by one so that they can resume."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass, field, fields
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar

import numpy as np

from asgrad._base.files import (
    flush,
    read_table,
    replace_path,
    write_table,
    write_text,
)
from asgrad._runs.folder import SETTINGS, lock_folder
from asgrad.errors import AsgradError
from asgrad.experiments.comparison.storage.files import is_comparison
from asgrad.experiments.papers.experiment import Experiment
from asgrad.experiments.papers.harness.stored_settings import check_same_settings
from asgrad.experiments.papers.verdict import Verdict

if TYPE_CHECKING:
    from matplotlib.figure import Figure

_MEASURED = "measured.parquet"


RunMetrics = dict[str, np.ndarray]
"""Measurements of one run by name, with one entry per evaluated model."""


@dataclass
class MeasuredRuns[Case]:
    """Measurements of all runs of an experiment, by configuration."""

    measured: dict[Case, RunMetrics] = field(default_factory=dict)
    complete: bool = False
    """Whether all runs have finished."""

    def of(self, **filters: Any) -> list[RunMetrics]:
        """Return the runs whose configuration has the given field values."""
        return [run for case, run in self.measured.items() if filters.items() <= vars(case).items()]

    def median(self, measure: Callable[[RunMetrics], float], **filters: Any) -> float:
        """Return the median of `measure` over the runs that match `filters`."""
        return float(np.median([measure(run) for run in self.of(**filters)]))


class MultiRunExperiment[Case](Experiment, ABC):
    """Base class of experiments that consist of many separate runs, not one `ag.compare` call.

    `Case` is a frozen dataclass that configures one run.
    """

    case_type: ClassVar[type]
    """The class of the run configurations."""

    @abstractmethod
    def cases(self, found: MeasuredRuns[Case]) -> Iterator[Case]:
        """Yield the run configurations in order; later ones may depend on results in `found`."""

    @property
    @abstractmethod
    def n_cases(self) -> int:
        """Number of runs; an estimate if later runs depend on earlier results."""

    @abstractmethod
    def measure(self, case: Case, data: str) -> Iterator[dict[str, Any]]:
        """Run `case` on the dataset `data` and yield the measurements of each evaluated model."""

    @abstractmethod
    def judge(self, found: MeasuredRuns[Case]) -> list[Verdict]:
        """Return the verdicts for the finished runs `found`."""

    @abstractmethod
    def draw(self, found: MeasuredRuns[Case]) -> Figure:
        """Return a matplotlib figure of the finished runs `found`."""

    def table(self, found: MeasuredRuns[Case]) -> list[dict[str, Any]]:
        """Return the rows of summary.csv for the runs `found`; by default there are none."""
        return []


def measure_all[Case](
    experiment: MultiRunExperiment[Case],
    data: str,
    settings: str,
    folder: Path,
    *,
    overwrite: bool,
    progress: Callable[[float], None] | None,
) -> MeasuredRuns[Case]:
    """Run all configurations that are not yet saved in `folder`. Ctrl-C keeps finished runs.

    Parameters
    ----------
    experiment : MultiRunExperiment
        The experiment.
    data : str
        Name or path of the dataset.
    settings : str
        Contents of the settings file, which must match when a run is resumed.
    folder : Path
        The run folder.
    overwrite : bool
        Discard saved runs.
    progress : callable or None
        Called with each completed fraction of the work.

    Raises
    ------
    AsgradError
        If the folder contains other files, or runs with different settings.
    """
    settings_path, path = folder / SETTINGS, folder / _MEASURED
    has_files = folder.exists() and any(folder.iterdir())
    if has_files and (is_comparison(folder) or not settings_path.is_file()):
        raise AsgradError(
            f"reproduce: {folder} contains files that are not from this experiment; choose "
            "another folder with --out."
        )
    resume = path.is_file() and not overwrite
    if resume:
        check_same_settings(experiment, settings, folder)
    folder.mkdir(parents=True, exist_ok=True)
    with lock_folder(folder):
        runs = MeasuredRuns[Case](_read(path, experiment.case_type) if resume else {})
        remaining = 1.0
        try:
            for case in experiment.cases(runs):
                if case not in runs.measured:
                    rows = list(experiment.measure(case, data))
                    runs.measured[case] = {n: np.array([row[n] for row in rows]) for n in rows[0]}
                    if len(runs.measured) == 1:  # until now, bad input leaves old runs intact
                        path.unlink(missing_ok=True)
                        write_text(settings_path, settings)
                    _write(path, runs.measured)
                if progress:
                    increment = min(1 / experiment.n_cases, remaining)
                    progress(increment)
                    remaining -= increment
        except KeyboardInterrupt:
            return runs
        finally:
            if not any(folder.iterdir()):
                folder.rmdir()
    runs.complete = True
    if progress:
        progress(remaining)
    return runs


def _write(path: Path, measured: dict[Any, RunMetrics]) -> None:
    """Atomically write all runs, one row per evaluation."""
    tables = [
        {name: np.full(len(run["time"]), value) for name, value in asdict(case).items()} | run
        for case, run in measured.items()
    ]
    temporary = path.with_suffix(".new")
    write_table(temporary, {n: np.concatenate([table[n] for table in tables]) for n in tables[0]})
    flush(temporary)
    replace_path(temporary, path)


def _read(path: Path, case_type: type) -> dict[Any, RunMetrics]:
    """Read the saved measurements of all runs, by their configurations of type `case_type`."""
    columns = read_table(path)
    names = [field.name for field in fields(case_type)]
    if missing := [name for name in (*names, "time") if name not in columns]:
        raise AsgradError(
            f"run {path.parent} is damaged: {_MEASURED} has no column {missing[0]!r}. Replace the "
            "run with --overwrite."
        )
    rows: dict[Any, list[int]] = {}
    for row, values in enumerate(zip(*(columns.pop(n).tolist() for n in names), strict=True)):
        rows.setdefault(case_type(*values), []).append(row)
    return {
        case: {name: column[indices] for name, column in columns.items()}
        for case, indices in rows.items()
    }
