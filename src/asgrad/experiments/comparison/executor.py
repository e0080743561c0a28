"""The replays of a comparison: spread over threads, widened at the edges, each kept as it ends."""

from __future__ import annotations

import dataclasses
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import product

import numpy as np

from asgrad._runs.keys import STEPSIZE_RTOL, Horizon, Key, join_lanes, take_lanes
from asgrad._runs.selection import MEASURES
from asgrad.engine.replay import Interrupted, Prepared, Result, prepare, replay
from asgrad.engine.simulation import simulate
from asgrad.experiments.comparison.plan import ComparisonPlan
from asgrad.problems import Problem
from asgrad.recipes import Recipe
from asgrad.trace import Trace


def simulate_traces(plan: ComparisonPlan, force: bool) -> dict[Key, Trace]:
    """Simulate every method and seed of `plan`; scenarios with the same worker times share traces.

    `force` skips the simulator's cost check.
    """
    traces = {}
    for panels in plan.trace_groups():
        for recipe, seed in product(plan.recipes, plan.seeds):
            trace = simulate(
                recipe,
                plan.sized_times(panels[0], recipe),
                n_workers=plan.n_workers,
                steps=plan.horizon.steps,
                until_time=plan.horizon.until_time,
                seed=seed,
                force=force,
            )
            traces.update({Key(panel, recipe.label, seed): trace for panel in panels})
    return traces


def first_scenario_traces(traces: Mapping[Key, Trace]) -> dict[tuple[str, int], Trace]:
    """Return those of `traces` that belong to the first scenario, by method and seed."""
    first = next(iter(traces)).panel
    return {(key.method, key.seed): trace for key, trace in traces.items() if key.panel == first}


@dataclass
class _Shared:
    """What the parts of one replay share: made by the first of them, forgotten after the last."""

    n_left: int
    prepared: Prepared | None = None
    lock: threading.Lock = field(default_factory=threading.Lock)

    def get(self, make: Callable[[], Prepared]) -> Prepared:
        """Return it, made if it is not there; who comes meanwhile waits."""
        with self.lock:
            if self.prepared is None:
                self.prepared = make()
            return self.prepared


@dataclass
class ReplayPool:
    """The replays of all recipes on all panels.

    Parameters
    ----------
    problems : mapping
        By panel.
    recipes : mapping
        By label.
    traces : mapping
        By panel, method and seed; panels may share them.
    horizon : Horizon
    cached : dict
        Lanes that need no computing.
    on_result : callable, optional
        Called with key and result as soon as a replay ends.
    progress : callable, optional
        Called with the share of the work done since the last call; they sum to 1.
    force : bool
        Whether replays that take more memory than there is are computed too.
    """

    problems: Mapping[str, Problem]
    recipes: Mapping[str, Recipe]
    traces: Mapping[Key, Trace]
    horizon: Horizon
    threads: int
    cached: dict[Key, Result]
    on_result: Callable[[Key, Result], None] | None = None
    progress: Callable[[float], None] | None = None
    force: bool = False
    results: dict[Key, Result] = field(default_factory=dict)
    """What is computed, or was known and asked for; lanes rise."""
    complete: bool = True
    _executor: ThreadPoolExecutor = field(init=False, repr=False)
    _pending: dict[Future[Result], Key] = field(default_factory=dict)
    _n_open: dict[tuple[str, str], int] = field(default_factory=dict)
    _has_full_grid: set[tuple[str, str]] = field(default_factory=set)
    _shared: dict[Key, _Shared] = field(default_factory=dict)
    _stop: threading.Event = field(default_factory=threading.Event)
    _lock: threading.Lock = field(default_factory=threading.Lock)
    _left: float = 0.0
    _told: float = 0.0

    @contextmanager
    def running(self) -> Iterator[None]:
        """Run the threads. Ctrl-C in the block keeps the finished results and is not raised."""
        with ThreadPoolExecutor(self.threads) as self._executor:
            try:
                yield
            except KeyboardInterrupt:
                self.complete = False
                self._stop.set()
                for future in [future for future in self._pending if future.done()]:
                    if future.exception() is None:  # finished, but not collected yet
                        self._collect(future)
                for pair in {key[:2] for key in self.traces}:
                    self._keep_common(pair)
            finally:
                self._stop.set()
                for future in self._pending:
                    future.cancel()

    def submit(self, pair: tuple[str, str], stepsizes: np.ndarray) -> bool:
        """Queue the replays of a (scenario, method) `pair` at `stepsizes`, for all seeds.

        Returns False if all were cached; the results are then available at once.
        """
        pieces = list(self._pieces(pair, stepsizes))
        self._n_open[pair] = len(pieces)
        self._left += sum(self._load(key, part) for key, part in pieces)
        for key, count in Counter(key for key, _ in pieces).items():
            self._shared[key] = _Shared(count)
        for key, part in pieces:
            self._pending[self._executor.submit(self._replay, key, part)] = key
        if not pieces:
            self._has_full_grid.add(pair)
        return bool(pieces)

    def completed(self) -> Iterator[tuple[str, str]]:
        """Yield each (scenario, method) pair when its replays end; it may be submitted again."""
        while self._pending:
            for future in wait(self._pending, return_when=FIRST_COMPLETED).done:
                pair = self._collect(future)
                if self._n_open[pair] == 0:
                    yield pair

    def runs(self, panel: str, method: str) -> tuple[list[Result], list[Trace]]:
        """Return the results and traces of `method` in the scenario `panel`, one per seed."""
        keys = self._keys((panel, method))
        return [self.results[key] for key in keys], [self.traces[key] for key in keys]

    def _collect(self, future: Future[Result]) -> tuple[str, str]:
        """Record a finished replay and return its (scenario, method) pair."""
        key = self._pending.pop(future)
        self._take(key, future.result())
        pair = key.panel, key.method
        self._n_open[pair] -= 1
        if self._n_open[pair] == 0:
            self._has_full_grid.add(pair)
        return pair

    def _keep_common(self, pair: tuple[str, str]) -> None:
        """Keep of an interrupted pair the stepsizes that all seeds have, or nothing."""
        keys = self._keys(pair)
        mine = [self.results.pop(key, None) for key in keys]
        if pair not in self._has_full_grid:  # a partial initial grid would bias the selection
            return
        found = [result for result in mine if result is not None]
        common = set.intersection(*(set(result.stepsizes.tolist()) for result in found))
        for key, result in zip(keys, found, strict=True):
            self.results[key] = take_lanes(result, np.isin(result.stepsizes, sorted(common)))

    def _keys(self, pair: tuple[str, str]) -> list[Key]:
        """Return the keys of a panel and method, one a seed."""
        return [key for key in self.traces if key[:2] == pair]

    def _pieces(
        self, pair: tuple[str, str], stepsizes: np.ndarray
    ) -> Iterable[tuple[Key, np.ndarray]]:
        """Yield what has to be computed; what is known is taken at once."""
        for key in self._keys(pair):
            missing = stepsizes
            if key in self.cached:
                old = self.cached[key].stepsizes
                near = np.abs(old[:, None] - stepsizes) <= STEPSIZE_RTOL * stepsizes
                is_known = near.any(axis=0)
                if is_known.any():
                    lanes = take_lanes(self.cached[key], near.argmax(axis=0)[is_known])
                    # As it is now, for all seeds alike.
                    self._add(key, dataclasses.replace(lanes, stepsizes=stepsizes[is_known]))
                missing = stepsizes[~is_known]
            # Enough parts to keep all threads busy to the end, but none that saves no time.
            wanted = -(-4 * self.threads // len(self.traces))
            useful = -(-missing.size // self.problems[key.panel].lanes_at_once)
            for part in np.array_split(missing, max(1, min(wanted, useful))):
                if part.size:
                    yield key, part

    def _replay(self, key: Key, stepsizes: np.ndarray) -> Result:
        """Replay one trace for some stepsizes, looked at as the horizon says."""
        if self._stop.is_set():
            raise Interrupted
        trace = self.traces[key]
        steps, times = self.horizon.moments(trace)
        evaluated, inverse = np.unique(steps, return_inverse=True)
        load = self._load(key, stepsizes)
        problem = self.problems[key.panel]
        prepared = self._shared[key].get(lambda: prepare(trace, problem, evaluated.tolist()))
        result = replay(
            trace,
            problem,
            stepsizes,
            seeds=key.seed,
            recipe=self.recipes[key.method],
            prepared=prepared,
            threads=1,
            progress=lambda share: self._tell(share * load),
            stop=self._stop,
            force=self.force,
        )
        held = {name: getattr(result, name)[inverse] for name in ("gradients", *MEASURES)}
        return dataclasses.replace(result, steps=steps, times=times, **held)

    def _take(self, key: Key, result: Result) -> None:
        """Keep a finished replay."""
        self._shared[key].n_left -= 1
        if self._shared[key].n_left == 0:
            del self._shared[key]
        if self.on_result:
            self.on_result(key, result)
        self._add(key, result)

    def _add(self, key: Key, result: Result) -> None:
        """Put lanes beside those that are there."""
        mine = [self.results[key], result] if key in self.results else [result]
        self.results[key] = join_lanes(mine)

    def _load(self, key: Key, stepsizes: np.ndarray) -> float:
        """Return how much work a replay is, in gradients; an evaluation is some 20."""
        trace = self.traces[key]
        return float(
            stepsizes.size * (trace.contributions.job.size + 20 * self.horizon.evaluations)
        )

    def _tell(self, load: float) -> None:
        """Report progress; what is left may still grow, so that a share is one of what is left."""
        if not self.progress:
            return
        with self._lock:
            share = (1.0 - self._told) * min(1.0, load / max(self._left, load))
            self._left = max(self._left - load, 0.0)
            self._told += share
        self.progress(share)
