"""Experiments on real threads that share a model: run after run is measured, and kept at once."""

from __future__ import annotations

import math
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass, field, fields
from pathlib import Path
from typing import Any

import numpy as np

from asgrad._runs.compare_io import is_run
from asgrad._runs.folder import SETTINGS, alone_in
from asgrad._utils.files import flush, read_table, write_table, write_text
from asgrad.errors import AsgradError
from asgrad.memory import SharedMemory
from asgrad.papers.experiment import Experiment
from asgrad.papers.verdict import Verdict
from asgrad.problems import Problem
from asgrad.training import TrainingResult, train
from asgrad.training.stopping import StopReason

_MEASURED = "measured.parquet"


@dataclass(frozen=True)
class Case:
    """What one run is: how many threads, how they share the model, what they send."""

    threads: int
    scheme: str
    recipe: str
    stepsize: float
    seed: int


Run = dict[str, np.ndarray]
"""What was measured of a run, by name: a number for each of its models that was looked at."""


@dataclass
class Runs:
    """All that was measured, by case."""

    measured: dict[Case, Run] = field(default_factory=dict)
    complete: bool = False
    """Whether nothing is left to be measured."""

    def of(self, **said: Any) -> list[Run]:
        """Return the runs whose cases are as they are said to be."""
        return [run for case, run in self.measured.items() if said.items() <= asdict(case).items()]

    def median(self, measure: Callable[[Run], float], **said: Any) -> float:
        """Return the median, over such runs, of what a function says of each."""
        return float(np.median([measure(run) for run in self.of(**said)]))


class Timed(Experiment, ABC):
    """Runs of threads that share a model, which take the time that they take."""

    @abstractmethod
    def cases(self, found: Runs) -> Iterator[Case]:
        """Yield the runs to be made, in their order; some may follow from what was `found`."""

    @property
    @abstractmethod
    def n_cases(self) -> int:
        """How many these are, or about how many, where some follow from others."""

    @abstractmethod
    def measure(self, case: Case, data: str) -> Iterator[dict[str, Any]]:
        """Make a run; yield what is to be kept of each model that is looked at."""

    @abstractmethod
    def judge(self, found: Runs) -> list[Verdict]:
        """Judge the paper's claims."""

    @abstractmethod
    def draw(self, found: Runs) -> Any:
        """Return a matplotlib figure."""

    def table(self, found: Runs) -> list[dict[str, Any]]:
        """Return rows of numbers by name that sum the runs up, if there are such."""
        return []


def run_case(problem: Problem, case: Case, **said: Any) -> tuple[TrainingResult, dict[str, Any]]:
    """Train as a case says; return the run, and what can be told of it in numbers.

    No model is evaluated meanwhile, which would take a processor from the threads. `processors` is
    how many they had.
    """
    workers = SharedMemory(scheme=case.scheme)
    busy, begin = time.process_time(), time.perf_counter()
    run = train(
        problem, case.recipe, case.stepsize, workers=workers, evaluate_every=None,
        **{"seed": case.seed, **said},
    )  # fmt: skip
    busy, passed = time.process_time() - busy, time.perf_counter() - begin
    if run.status == StopReason.INTERRUPTED:
        raise KeyboardInterrupt
    jobs, summary = run.trace.jobs, run.trace.summary
    apart = jobs.view_distance[np.isfinite(jobs.view_distance)]
    return run, {
        "time": summary.end_time,
        "steps": summary.n_steps,
        "gradients": summary.n_computed,
        "dropped": summary.n_dropped,
        "retries": int(jobs.retries.sum()),
        "delay": float(run.trace.delays.mean()) if summary.n_applied else np.nan,
        "longest_delay": int(summary.tau_max),
        "apart": float(apart.max(initial=0.0)),
        "processors": busy / passed,
    }


def in_decades(axes: Any, *names: str) -> None:
    """Give axes, "x" or "y", a logarithmic scale, if anything drawn there has a logarithm."""
    for name in names:
        highest = getattr(axes.dataLim, f"interval{name}")[1]
        if 0 < highest < np.inf:
            axes.set(**{f"{name}scale": "log"})


def speed(run: Run) -> float:
    """Return the steps a second."""
    return float(run["steps"].sum() / run["time"].sum())


def by_threads(numbers: dict[int, float]) -> str:
    """Return a number for each number of threads, in words; a dash for what is not known."""
    words = {n: "—" if math.isnan(number) else f"{number:.3g}" for n, number in numbers.items()}
    return ", ".join(f"{text} on {n}" for n, text in words.items()) + " threads"


def measure_all(
    experiment: Timed, data: str, settings: str, folder: Path, *, overwrite: bool,
    progress: Callable[[float], None] | None,
) -> Runs:  # fmt: skip
    """Make all runs that do not stand in a folder yet; after Ctrl-C those that were made are kept.

    Raises
    ------
    AsgradError
        If something else stands there, or the same with other settings.
    """
    kept, path = folder / SETTINGS, folder / _MEASURED
    if folder.exists() and any(folder.iterdir()) and (is_run(folder) or not kept.is_file()):
        raise AsgradError(f"{folder} holds something else; choose another name with --out.")
    goes_on = path.is_file() and not overwrite
    if goes_on and kept.read_text("utf-8") != settings:
        raise AsgradError(
            f"{folder} holds runs with other settings, see {SETTINGS} there; choose another name "
            "with --out, or begin anew with --overwrite."
        )
    folder.mkdir(parents=True, exist_ok=True)
    with alone_in(folder):
        found = Runs(_read(path) if goes_on else {})
        write_text(kept, settings)
        left = 1.0
        try:
            for case in experiment.cases(found):
                if case not in found.measured:
                    rows = list(experiment.measure(case, data))
                    found.measured[case] = {n: np.array([row[n] for row in rows]) for n in rows[0]}
                    _write(path, found.measured)
                if progress:
                    done = min(1 / experiment.n_cases, left)
                    progress(done)
                    left -= done
        except KeyboardInterrupt:
            return found
        finally:
            if not found.measured:
                kept.unlink()
                folder.rmdir()
    found.complete = True
    if progress:
        progress(left)
    return found


def _write(path: Path, measured: dict[Case, Run]) -> None:
    """Write all runs, a row a look; those that are there stay until the new ones are whole."""
    rows = [
        {**asdict(case), **{name: column[look] for name, column in run.items()}}
        for case, run in measured.items()
        for look in range(len(run["time"]))
    ]
    new = path.with_suffix(".new")
    write_table(new, {name: [row[name] for row in rows] for name in rows[0]})
    flush(new)
    new.replace(path)


def _read(path: Path) -> dict[Case, Run]:
    """Read what `_write` wrote."""
    columns = read_table(path)
    names = [field.name for field in fields(Case)]
    cases = [Case(*said) for said in zip(*(columns.pop(n).tolist() for n in names), strict=True)]
    return {
        case: {name: column[[other == case for other in cases]] for name, column in columns.items()}
        for case in dict.fromkeys(cases)
    }
