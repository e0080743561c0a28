"""Tuning the points of a sweep on shared threads or Ray workers.

Points overlap: the next one starts as soon as the queue of replays runs short. Everything except
the replays runs on the calling thread, so users' methods and worker times need no locks.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import FIRST_COMPLETED, ThreadPoolExecutor, wait
from contextlib import ExitStack
from dataclasses import dataclass

from asgrad.experiments.comparison.replays.executor import Search
from asgrad.experiments.comparison.running.backends import CAPACITY_POLL_SECONDS, ReplayBackend
from asgrad.experiments.comparison.storage.writer import ComparisonWriter
from asgrad.experiments.comparison.tuning.session import Session
from asgrad.experiments.sweeps.grid import Point
from asgrad.problems.base import CompiledProblem

_QUEUED_PER_SLOT = 2  # another point starts while fewer replays per thread are queued
_MAX_OPEN = 64  # points in progress; each holds its problems, its traces and a lock file


@dataclass(eq=False)
class PointSearch:
    """The stepsize search in progress at one point of a sweep."""

    point: Point
    session: Session
    search: Search
    writer: ComparisonWriter | None

    @property
    def is_exclusive(self) -> bool:
        """Whether no other point may start until this one has finished.

        That is so if its problems run Python code in this process, which may use global state such
        as PyTorch's seed.
        """
        compiled = all(
            isinstance(item, CompiledProblem) for item in self.session.plan.problems.values()
        )
        return not (compiled or self.session.pool.remote)


def tune_points(
    points: Iterable[Point],
    start: Callable[[Point, ExitStack], PointSearch],
    finish: Callable[[PointSearch], None],
    backend: ReplayBackend,
) -> None:
    """Run the stepsize search of all `points` on `backend`.

    Parameters
    ----------
    points : iterable of Point
        They start in this order, and may finish in another.
    start : callable
        Returns the `PointSearch` of a point, and registers its resources with the given stack.
    finish : callable
        Called with each search when it ends, before its resources are released.
    backend : ReplayBackend
        Computes the replays.
    """
    waiting: Iterator[Point] = iter(points)
    active: dict[PointSearch, ExitStack] = {}
    stop, executor = threading.Event(), ThreadPoolExecutor(backend.slots)

    def has_capacity() -> bool:
        n_pending = sum(len(search.session.pool.pending) for search in active)
        is_short = n_pending < _QUEUED_PER_SLOT * backend.capacity()
        return is_short and len(active) < _MAX_OPEN and not any(s.is_exclusive for s in active)

    def finish_if_done(search: PointSearch) -> None:
        if not search.session.pool.pending:
            with active.pop(search), search.point.named_in_errors():
                finish(search)

    try:
        while True:
            while has_capacity() and (point := next(waiting, None)):
                with ExitStack() as stack, point.named_in_errors():
                    search = start(point, stack)
                    active[search] = stack.pop_all()
                    search.session.pool.attach(executor, stop)
                    search.session.pool.start(search.search)
                finish_if_done(search)
            if not active:
                return
            pending = [future for search in active for future in search.session.pool.pending]
            done = wait(pending, CAPACITY_POLL_SECONDS, FIRST_COMPLETED).done
            for search in list(active):
                with search.point.named_in_errors():
                    search.session.pool.collect(done)
                finish_if_done(search)
    finally:
        stop.set()
        executor.shutdown(cancel_futures=True)
        for stack in active.values():
            stack.close()
