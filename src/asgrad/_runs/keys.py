"""Keys, run limits and stepsize grids shared by comparisons, their storage and their reports.

A *lane* is one stepsize of a `Result`: the replay computes all lanes of a trace together.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np

from asgrad._runs.selection import MEASURES
from asgrad.engine.replay import Result
from asgrad.engine.replay.plan import model_times
from asgrad.engine.simulation import simulate
from asgrad.errors import AsgradError, check_integer, check_positive
from asgrad.kernels.timestamps import latest_tied
from asgrad.times import AnyTimes
from asgrad.trace import JobStatus, Trace

BASELINE = "sync"  # the method that every asynchronous method is compared with
STEPSIZE_RTOL = 1e-12  # closer stepsizes are equal: L may differ in its last bit between machines
_JOBS_PER_WORKER = 50  # average number of jobs from which a worker's speed is estimated
_RETRY_FACTORS = (1, 10, 100)  # longer simulations, tried until every worker has delivered


class Key(NamedTuple):
    """Identifies one replay of a comparison by its scenario (`panel`), method and seed."""

    panel: str
    method: str
    seed: int


@dataclass(frozen=True)
class Horizon:
    """The length of every run in a comparison, and how often it is evaluated.

    Attributes
    ----------
    steps : int or None
        Limit in server steps.
    until_time : float or None
        Limit in seconds of virtual time.
    evaluations : int
        Number of evaluations after the initial one.
    """

    steps: int | None
    until_time: float | None
    evaluations: int

    def moments(self, trace: Trace) -> tuple[np.ndarray, np.ndarray]:
        """Return the steps at which `trace` is evaluated, and their times in seconds.

        With a time limit, evaluations are evenly spaced in time and common to all methods and
        seeds. Each uses the latest model at that time, so a step may repeat. With only a step
        limit, they are evenly spaced in steps.
        """
        if self.until_time is None:
            count = min(self.evaluations, trace.n_steps)
            steps = np.linspace(0, trace.n_steps, count + 1).round().astype(np.int64)
            return steps, model_times(trace, steps)
        times = np.linspace(0.0, self.until_time, self.evaluations + 1)
        # As in the event loop, times that differ only by rounding are simultaneous.
        steps = np.searchsorted(trace.step_times, latest_tied(times), side="right")
        steps[0] = 0
        return steps, times

    def checked(self) -> Horizon:
        """Return a copy with plain Python numbers; raise if the limits are invalid or missing."""
        steps, time = self.steps, self.until_time
        if steps is None and time is None:
            raise AsgradError("compare: a limit is required; pass until_time or steps.")
        return Horizon(
            None if steps is None else check_integer("compare", "steps", steps, minimum=0),
            None if time is None else check_positive("compare", "until_time", time, zero=True),
            check_integer("compare", "evaluations", self.evaluations, minimum=1),
        )

    @property
    def most_moments(self) -> int:
        """The maximum number of evaluations per run, including the initial one."""
        if self.until_time is None and self.steps is not None:
            return min(self.evaluations, self.steps) + 1
        return self.evaluations + 1

    @property
    def words(self) -> str:
        """The length of the runs as text, such as "600 s, evaluated every 10 s"."""
        if self.until_time is None:
            return f"{self.steps} steps, evaluated {min(self.evaluations, self.steps or 1)} times"
        interval = self.until_time / self.evaluations
        limit = "" if self.steps is None else f" or {self.steps} steps"
        return f"{self.until_time:g} s{limit}, evaluated every {interval:.3g} s"


def take_lanes(result: Result, lanes: np.ndarray) -> Result:
    """Return a replay's `result` for only some stepsizes; `lanes` holds their indices or a mask."""
    return dataclasses.replace(
        result,
        stepsizes=result.stepsizes[lanes],
        seeds=result.seeds[lanes],
        status=[result.status[i] for i in np.arange(result.stepsizes.size)[lanes]],
        models=result.models[:, lanes],
        **{name: getattr(result, name)[:, lanes] for name in MEASURES},
    )


def join_lanes(results: Sequence[Result]) -> Result:
    """Merge replays of one trace at different stepsizes into one result, sorted by stepsize."""
    # Results loaded from disk have no models; if any part lacks them, all are dropped.
    n_rows = min(len(result.models) for result in results)
    metrics: Any = {
        name: np.concatenate([getattr(p, name) for p in results], axis=1) for name in MEASURES
    }
    joined = dataclasses.replace(
        results[0],
        stepsizes=np.concatenate([result.stepsizes for result in results]),
        seeds=np.concatenate([result.seeds for result in results]),
        status=[status for result in results for status in result.status],
        models=np.concatenate([result.models[:n_rows] for result in results], axis=1),
        **metrics,
    )
    return take_lanes(joined, np.argsort(joined.stepsizes, kind="stable"))


def unite_stepsizes(grids: Iterable[np.ndarray]) -> np.ndarray:
    """Return the sorted union of several stepsize grids.

    Among stepsizes within `STEPSIZE_RTOL` of each other, the one from the earliest grid is kept, so
    that stored results keep their stepsizes on another machine.
    """
    parts = list(grids)
    values = np.concatenate(parts)
    rank = np.repeat(np.arange(len(parts)), [part.size for part in parts])
    order = np.argsort(values, kind="stable")
    group = np.cumsum(np.append(0, np.diff(values[order]) > STEPSIZE_RTOL * values[order][1:]))
    order = order[np.lexsort((rank[order], group))]  # earliest grid first within each group
    return values[order][np.unique(group, return_index=True)[1]]


def paces(times: AnyTimes, n_workers: int, method: str = "pure") -> np.ndarray:
    """Estimate each worker's seconds per gradient, including communication, outages and slowdowns.

    Parameters
    ----------
    times : AnyTimes
        Worker time model.
    n_workers : int
        Number of workers.
    method : str
        The method to simulate; it must never leave a worker idle.

    Returns
    -------
    numpy.ndarray, float64 of shape (n_workers,)
        Infinity for a worker that delivers no gradient.
    """
    for factor in _RETRY_FACTORS:
        jobs = factor * _JOBS_PER_WORKER * n_workers
        trace = simulate(method, times, n_workers=n_workers, jobs=jobs)
        arrived = np.isin(trace.jobs.fate, (JobStatus.APPLIED, JobStatus.DROPPED))
        counts = np.bincount(trace.jobs.worker[arrived], minlength=n_workers)
        if counts.all():
            break
    last = np.zeros(n_workers)
    np.maximum.at(last, trace.jobs.worker[arrived], trace.jobs.arrival_time[arrived])
    with np.errstate(divide="ignore", invalid="ignore"):
        return np.where(counts > 0, last / counts, np.inf)
