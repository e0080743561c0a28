"""Experiments on real shared-memory threads, saved after every run so that they can resume."""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass, field, fields
from pathlib import Path
from typing import Any

import numpy as np

from asgrad._runs.compare_io import is_comparison
from asgrad._runs.folder import SETTINGS, lock_folder
from asgrad._utils.files import flush, read_table, write_table, write_text
from asgrad.errors import AsgradError, pluralize
from asgrad.memory import SharedMemory
from asgrad.papers.experiment import Experiment
from asgrad.papers.verdict import Verdict
from asgrad.problems import Problem
from asgrad.training import TrainingResult, train
from asgrad.training.stopping import StopReason

_MEASURED = "measured.parquet"


@dataclass(frozen=True)
class ThreadCase:
    """Configuration of one run: thread count, shared-memory scheme, recipe, stepsize and seed."""

    threads: int
    scheme: str
    recipe: str
    stepsize: float
    seed: int


RunMetrics = dict[str, np.ndarray]
"""Measurements of one run by name, with one entry per evaluated model."""


@dataclass
class ThreadRuns:
    """Measurements of all runs of an experiment, by configuration."""

    measured: dict[ThreadCase, RunMetrics] = field(default_factory=dict)
    complete: bool = False
    """Whether all runs have finished."""

    def of(self, **filters: Any) -> list[RunMetrics]:
        """Return the runs whose configuration has the given field values."""
        return [
            run for case, run in self.measured.items() if filters.items() <= asdict(case).items()
        ]

    def median(self, measure: Callable[[RunMetrics], float], **filters: Any) -> float:
        """Return the median of `measure` over the runs that match `filters`."""
        return float(np.median([measure(run) for run in self.of(**filters)]))


class ThreadExperiment(Experiment, ABC):
    """Experiment that trains on real shared-memory threads, in wall-clock time."""

    @abstractmethod
    def cases(self, found: ThreadRuns) -> Iterator[ThreadCase]:
        """Yield the run configurations in order; later ones may depend on results in `found`."""

    @property
    @abstractmethod
    def n_cases(self) -> int:
        """Number of runs; an estimate if later runs depend on earlier results."""

    @abstractmethod
    def measure(self, case: ThreadCase, data: str) -> Iterator[dict[str, Any]]:
        """Run `case` on the dataset `data` and yield the measurements of each evaluated model."""

    @abstractmethod
    def judge(self, found: ThreadRuns) -> list[Verdict]:
        """Return the verdicts for the finished runs `found`."""

    @abstractmethod
    def draw(self, found: ThreadRuns) -> Any:
        """Return a matplotlib figure of the finished runs `found`."""

    def table(self, found: ThreadRuns) -> list[dict[str, Any]]:
        """Return the rows of summary.csv for the runs `found`; by default there are none."""
        return []


def run_case(
    problem: Problem, case: ThreadCase, **options: Any
) -> tuple[TrainingResult, dict[str, Any]]:
    """Train with one configuration and return the result and its statistics.

    No model is evaluated during training, because that would take a processor from the threads. The
    statistic "processors" is the CPU time divided by the wall-clock time.

    Parameters
    ----------
    problem : Problem
        The problem to train.
    case : ThreadCase
        The configuration.
    **options
        Additional arguments of `ag.train`.
    """
    workers = SharedMemory(scheme=case.scheme)
    cpu_time, start = time.process_time(), time.perf_counter()
    run = train(
        problem,
        case.recipe,
        case.stepsize,
        workers=workers,
        evaluate_every=None,
        **{"seed": case.seed, **options},
    )
    cpu_time, elapsed = time.process_time() - cpu_time, time.perf_counter() - start
    if run.status == StopReason.INTERRUPTED:
        raise KeyboardInterrupt
    jobs, summary = run.trace.jobs, run.trace.summary
    distances = jobs.view_distance[np.isfinite(jobs.view_distance)]
    return run, {
        "time": summary.end_time,
        "steps": summary.n_steps,
        "gradients": summary.n_computed,
        "dropped": summary.n_dropped,
        "retries": int(jobs.retries.sum()),
        "delay": float(run.trace.delays.mean()) if summary.n_applied else np.nan,
        "longest_delay": int(summary.tau_max),
        "apart": float(distances.max(initial=0.0)),
        "processors": cpu_time / elapsed,
    }


def set_log_scale(axes: Any, *names: str) -> None:
    """Use a log scale for each axis in `names` ("x", "y") that has positive, finite data."""
    for name in names:
        highest = getattr(axes.dataLim, f"interval{name}")[1]
        if 0 < highest < np.inf:
            axes.set(**{f"{name}scale": "log"})


def speed(run: RunMetrics) -> float:
    """Return the throughput in steps per second."""
    return float(run["steps"].sum() / run["time"].sum())


def by_threads(values: dict[int, float]) -> dict[str, float]:
    """Return `values` with labels such as "2 threads" as keys."""
    return {pluralize(n, "thread"): value for n, value in values.items()}


def measure_all(
    experiment: ThreadExperiment,
    data: str,
    settings: str,
    folder: Path,
    *,
    overwrite: bool,
    progress: Callable[[float], None] | None,
) -> ThreadRuns:
    """Run all configurations that are not yet saved in `folder`. Ctrl-C keeps finished runs.

    Parameters
    ----------
    experiment : ThreadExperiment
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
    if (
        folder.exists()
        and any(folder.iterdir())
        and (is_comparison(folder) or not settings_path.is_file())
    ):
        raise AsgradError(
            f"reproduce: {folder} contains files that are not from this experiment; choose "
            "another folder with --out."
        )
    resume = path.is_file() and not overwrite
    if resume and settings_path.read_text("utf-8") != settings:
        raise AsgradError(
            f"reproduce: {folder} contains runs with different settings (see {SETTINGS}); "
            "choose another folder with --out, or replace them with --overwrite."
        )
    folder.mkdir(parents=True, exist_ok=True)
    with lock_folder(folder):
        runs = ThreadRuns(_read(path) if resume else {})
        write_text(settings_path, settings)
        remaining = 1.0
        try:
            for case in experiment.cases(runs):
                if case not in runs.measured:
                    rows = list(experiment.measure(case, data))
                    runs.measured[case] = {n: np.array([row[n] for row in rows]) for n in rows[0]}
                    _write(path, runs.measured)
                if progress:
                    increment = min(1 / experiment.n_cases, remaining)
                    progress(increment)
                    remaining -= increment
        except KeyboardInterrupt:
            return runs
        finally:
            if not runs.measured:
                settings_path.unlink()
                folder.rmdir()
    runs.complete = True
    if progress:
        progress(remaining)
    return runs


def _write(path: Path, measured: dict[ThreadCase, RunMetrics]) -> None:
    """Atomically write all runs, one row per evaluation."""
    rows = [
        {**asdict(case), **{name: column[index] for name, column in run.items()}}
        for case, run in measured.items()
        for index in range(len(run["time"]))
    ]
    temporary = path.with_suffix(".new")
    write_table(temporary, {name: [row[name] for row in rows] for name in rows[0]})
    flush(temporary)
    temporary.replace(path)


def _read(path: Path) -> dict[ThreadCase, RunMetrics]:
    """Read the runs written by `_write`."""
    columns = read_table(path)
    names = [field.name for field in fields(ThreadCase)]
    cases = [
        ThreadCase(*values)
        for values in zip(*(columns.pop(n).tolist() for n in names), strict=True)
    ]
    return {
        case: {name: column[[other == case for other in cases]] for name, column in columns.items()}
        for case in dict.fromkeys(cases)
    }
