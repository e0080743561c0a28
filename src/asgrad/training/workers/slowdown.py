"""Emulation of stragglers: real workers sleep after computing a gradient."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

from asgrad.errors import (
    ArgumentTypeError,
    AsgradError,
    as_number,
    check_positive,
    safe_ndim,
    short_repr,
)
from asgrad.kernels import precompile
from asgrad.times import AnyTimes
from asgrad.times.base import restore_time_model
from asgrad.times.owner_matching import pair_with_owners
from asgrad.times.timed_jobs import fill_seconds
from asgrad.trace import Tables
from asgrad.training.workers.base import MAX_WAIT


def check_slowdown(caller: str, slowdown: Sequence[float] | None, n_workers: int) -> list[float]:
    """Return the validated slowdown factor of each of `n_workers` workers (default 1)."""
    if slowdown is None:
        return [1.0] * n_workers
    if safe_ndim(slowdown) != 1:
        raise ArgumentTypeError(
            f"{caller}: slowdown must hold one number for each worker, for instance [1, 1, 5], got "
            f"{short_repr(slowdown)}."
        )
    factors = [as_number(caller, "a slowdown", factor) for factor in slowdown]
    for factor in factors:
        if not 1 <= factor < math.inf:
            raise AsgradError(f"{caller}: a slowdown must be >= 1 and finite, got {factor:g}.")
    if len(factors) != n_workers:
        raise AsgradError(
            f"{caller}: slowdown must hold one number for each of the {n_workers} workers, got "
            f"{len(factors)}."
        )
    return factors


class SleepSchedule:
    """The time that each worker thread sleeps after computing a job, to emulate slow workers.

    Parameters
    ----------
    slowdown : sequence of float, or None
        Factor by which each worker's jobs are lengthened.
    sleep : Times or None
        Model of the additional seconds per job.
    n_workers : int
        Number of workers.
    seed : int
        Seed of the sleep times.
    past : callable, optional
        Returns the trace tables of a resumed run, to restore stateful time models.
    owners : tuple of str
        Names of the workers' data owners, which are matched to the rows of a table of times.
    """

    def __init__(
        self,
        slowdown: Sequence[float] | None,
        sleep: AnyTimes | None,
        n_workers: int,
        seed: int,
        past: Callable[[], Tables] | None = None,
        owners: tuple[str, ...] = (),
    ):
        self._slowdown = check_slowdown("Threads", slowdown, n_workers)
        sleep = pair_with_owners("Threads", sleep, owners) if sleep else None
        self._sleep = sleep.begin(n_workers, seed) if sleep else None
        if self._sleep:
            restore_time_model(self._sleep, past, fill_seconds=fill_seconds)
        self.names = list(self._sleep.names) if self._sleep else []
        precompile(self._sleep and self._sleep.seconds)

    def seconds_after(
        self, worker: int, draw: int, start: float, duration: float, n_sleeps: int = 1
    ) -> float:
        """Return the seconds to sleep after a job that began at `start` and took `duration`.

        The sampled sleep counts `n_sleeps` times.
        """
        pause, sleep = (self._slowdown[worker] - 1.0) * duration, self._sleep
        if sleep is None or n_sleeps == 0:
            return min(pause, MAX_WAIT)
        extra = sleep.seconds(sleep.scales, sleep.shape, sleep.key, worker, draw, start)
        name = f"the time of worker {worker} for draw {draw}"
        return min(pause + n_sleeps * check_positive("Threads", name, extra, zero=True), MAX_WAIT)
