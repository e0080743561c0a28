"""Simulating the traces of a comparison, and replaying them on a thread pool."""

from __future__ import annotations

import dataclasses
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import product
from typing import NamedTuple

import numpy as np

from asgrad.engine.replay import Interrupted, Prepared, Result, prepare, replay
from asgrad.engine.replay.metrics import METRICS
from asgrad.engine.simulation import simulate
from asgrad.experiments.comparison.horizon import Horizon
from asgrad.experiments.comparison.lanes import STEPSIZE_RTOL, Key, join_lanes, take_lanes
from asgrad.experiments.comparison.plan import ComparisonPlan
from asgrad.problems import Problem
from asgrad.recipes import Recipe
from asgrad.trace import Trace


def simulate_traces(plan: ComparisonPlan, force: bool) -> dict[Key, Trace]:
    """Simulate every method and seed of `plan`; scenarios with the same worker times share traces.

    `force` skips the simulator's cost check.
    """
    traces = {}
    for scenarios in plan.trace_groups():
        for recipe, seed in product(plan.recipes, plan.seeds):
            trace = simulate(
                recipe,
                plan.sized_times(scenarios[0], recipe),
                n_workers=plan.n_workers,
                steps=plan.horizon.steps,
                until_time=plan.horizon.until_time,
                seed=seed,
                force=force,
            )
            traces.update({Key(scenario, recipe.label, seed): trace for scenario in scenarios})
    return traces


def first_scenario_traces(traces: Mapping[Key, Trace]) -> dict[tuple[str, int], Trace]:
    """Return the traces of the first scenario, by method and seed."""
    first = next(iter(traces)).scenario
    return {(key.method, key.seed): trace for key, trace in traces.items() if key.scenario == first}


class ReplayChunk(NamedTuple):
    """One unit of work in a comparison: the replay of one trace at a subset of the stepsizes."""

    trace: Trace
    recipe: Recipe
    seed: int
    stepsizes: np.ndarray
    horizon: Horizon
    force: bool
    """Whether to skip the check that the replay fits in memory."""


RemoteReplay = Callable[[str, ReplayChunk, threading.Event], Result]
"""A function that runs a replay for the named scenario in another process, until the event is set.
"""


def replay_chunk(
    chunk: ReplayChunk,
    problem: Problem,
    shared: _SharedReplay | None = None,
    progress: Callable[[float], None] | None = None,
    stop: threading.Event | None = None,
) -> Result:
    """Replay the trace of `chunk` at its stepsizes on this thread, and return the metrics.

    `shared` holds the preprocessed trace, which replays at other stepsizes reuse. `problem`,
    `progress` and `stop` are passed to `replay`.
    """
    steps, times = chunk.horizon.moments(chunk.trace)
    evaluated, inverse = np.unique(steps, return_inverse=True)
    shared = shared or _SharedReplay(1)
    result = replay(
        chunk.trace,
        problem,
        chunk.stepsizes,
        seeds=chunk.seed,
        recipe=chunk.recipe,
        prepared=shared.get(lambda: prepare(chunk.trace, problem, evaluated.tolist())),
        threads=1,
        progress=progress,
        stop=stop,
        force=chunk.force,
    )
    repeated = {name: getattr(result, name)[inverse] for name in ("gradients", *METRICS)}
    return dataclasses.replace(result, steps=steps, times=times, **repeated)


@dataclass
class _SharedReplay:
    """The preprocessed form of one trace, shared by its replays and freed after the last one."""

    n_left: int
    prepared: Prepared | None = None
    lock: threading.Lock = field(default_factory=threading.Lock)

    def get(self, make: Callable[[], Prepared]) -> Prepared:
        """Return the preprocessed trace. The first thread builds it with `make`; others wait."""
        with self.lock:
            if self.prepared is None:
                self.prepared = make()
            return self.prepared


@dataclass
class ReplayPool:
    """A thread pool that replays the traces of a comparison at requested stepsizes.

    The stepsizes of a trace are split into chunks, each of which is replayed by one thread.

    Parameters
    ----------
    problems : mapping of str to Problem
        The problem of each scenario.
    recipes : mapping of str to Recipe
        The recipes by label.
    traces : mapping of Key to Trace
        The traces by (scenario, method, seed). Scenarios may share traces.
    horizon : Horizon
        The run length, and when models are evaluated.
    threads : int
        Number of replays that are computed at the same time.
    cached : dict of Key to Result
        Saved results, which are not recomputed.
    on_result : callable, optional
        Called with the key and result of each chunk as soon as it ends.
    progress : callable, optional
        Called with the fraction of the work done since the last call; the fractions sum to 1.
    force : bool
        Skip the memory check of each replay.
    remote : callable, optional
        Computes the chunks in other processes; the threads then only wait for it.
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
    remote: RemoteReplay | None = None
    results: dict[Key, Result] = field(default_factory=dict)
    """The computed or cached results of all submitted stepsizes, in increasing order."""
    interruption: KeyboardInterrupt | None = None
    """The Ctrl-C that ended the replays early, if any."""
    _executor: ThreadPoolExecutor = field(init=False, repr=False)
    _pending: dict[Future[Result], Key] = field(default_factory=dict)
    _n_open: dict[tuple[str, str], int] = field(default_factory=dict)
    _has_full_grid: set[tuple[str, str]] = field(default_factory=set)
    _shared: dict[Key, _SharedReplay] = field(default_factory=dict)
    _stop: threading.Event = field(default_factory=threading.Event)
    _lock: threading.Lock = field(default_factory=threading.Lock)
    _remaining_cost: float = 0.0
    _reported: float = 0.0

    @contextmanager
    def running(self, slots: int | None = None) -> Iterator[None]:
        """Start `slots` threads for the duration of the block; by default `threads` of them.

        Ctrl-C in the block is not raised. It keeps the finished results and sets `interruption`.
        """
        with ThreadPoolExecutor(slots or self.threads) as self._executor:
            try:
                yield
            except KeyboardInterrupt as interruption:
                self.interruption = interruption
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

    def attach(self, executor: ThreadPoolExecutor, stop: threading.Event) -> None:
        """Run replays on the threads of `executor`, which several pools share, until `stop` is set.

        This is the alternative to starting the pool's own threads with `running`.
        """
        self._executor, self._stop = executor, stop

    @property
    def pending(self) -> list[Future[Result]]:
        """The futures of the submitted replays whose results have not been recorded yet."""
        return list(self._pending)

    def submit(self, pair: tuple[str, str], stepsizes: np.ndarray) -> bool:
        """Queue the replays of a (scenario, method) `pair` at `stepsizes`, for all seeds.

        Returns False if all were cached; the results are then available at once.
        """
        chunks = list(self._make_chunks(pair, stepsizes))
        self._n_open[pair] = len(chunks)
        self._remaining_cost += sum(self._estimate_cost(key, part) for key, part in chunks)
        for key, count in Counter(key for key, _ in chunks).items():
            self._shared[key] = _SharedReplay(count)
        for key, part in chunks:
            self._pending[self._executor.submit(self._replay, key, part)] = key
        if not chunks:
            self._has_full_grid.add(pair)
        return bool(chunks)

    def completed(self) -> Iterator[tuple[str, str]]:
        """Yield each (scenario, method) pair when its replays end; it may be submitted again."""
        while self._pending:
            yield from self.collect(wait(self._pending, return_when=FIRST_COMPLETED).done)

    def collect(self, done: Iterable[Future[Result]]) -> Iterator[tuple[str, str]]:
        """Record this pool's results among the futures `done`.

        Yields each (scenario, method) pair whose last pending replay was among them.
        """
        for future in done:
            if future in self._pending and self._n_open[pair := self._collect(future)] == 0:
                yield pair

    def runs(self, scenario: str, method: str) -> tuple[list[Result], list[Trace]]:
        """Return the results and traces of `method` in `scenario`, one per seed."""
        keys = self._keys((scenario, method))
        return [self.results[key] for key in keys], [self.traces[key] for key in keys]

    def _collect(self, future: Future[Result]) -> tuple[str, str]:
        """Record a finished replay and return its (scenario, method) pair."""
        key = self._pending.pop(future)
        self._store(key, future.result())
        pair = key.scenario, key.method
        self._n_open[pair] -= 1
        if self._n_open[pair] == 0:
            self._has_full_grid.add(pair)
        return pair

    def _keep_common(self, pair: tuple[str, str]) -> None:
        """After Ctrl-C, keep only those stepsizes of a method that all seeds have finished."""
        keys = self._keys(pair)
        popped = [self.results.pop(key, None) for key in keys]
        if pair not in self._has_full_grid:  # a partial initial grid would bias the selection
            return
        results = [result for result in popped if result is not None]
        common = set.intersection(*(set(result.stepsizes.tolist()) for result in results))
        for key, result in zip(keys, results, strict=True):
            self.results[key] = take_lanes(result, np.isin(result.stepsizes, sorted(common)))

    def _keys(self, pair: tuple[str, str]) -> list[Key]:
        """Return the keys of a (scenario, method) pair, one per seed."""
        return [key for key in self.traces if key[:2] == pair]

    def _make_chunks(
        self, pair: tuple[str, str], stepsizes: np.ndarray
    ) -> Iterable[tuple[Key, np.ndarray]]:
        """Yield the (key, stepsizes) chunks left to replay for a (scenario, method) pair.

        Stepsizes with saved results are added to `results` directly.
        """
        for key in self._keys(pair):
            missing = stepsizes
            if key in self.cached:
                old = self.cached[key].stepsizes
                near = np.abs(old[:, None] - stepsizes) <= STEPSIZE_RTOL * stepsizes
                is_cached = near.any(axis=0)
                if is_cached.any():
                    lanes = take_lanes(self.cached[key], near.argmax(axis=0)[is_cached])
                    # Use the requested stepsizes, so that all seeds have identical values.
                    self._add(key, dataclasses.replace(lanes, stepsizes=stepsizes[is_cached]))
                missing = stepsizes[~is_cached]
            # Split enough to keep all threads busy, but not below the number of stepsizes that the
            # problem computes together efficiently.
            wanted = -(-4 * self.threads // len(self.traces))
            useful = -(-missing.size // self.problems[key.scenario].lanes_at_once)
            for part in np.array_split(missing, max(1, min(wanted, useful))):
                if part.size:
                    yield key, part

    def _replay(self, key: Key, stepsizes: np.ndarray) -> Result:
        """Replay the trace of `key` at `stepsizes`, locally or remotely, and report progress."""
        if self._stop.is_set():
            raise Interrupted
        recipe, load = self.recipes[key.method], self._estimate_cost(key, stepsizes)
        chunk = ReplayChunk(self.traces[key], recipe, key.seed, stepsizes, self.horizon, self.force)
        if self.remote:
            result = self.remote(key.scenario, chunk, self._stop)
            self._report_progress(load)
            return result
        return replay_chunk(
            chunk,
            self.problems[key.scenario],
            self._shared[key],
            lambda fraction: self._report_progress(fraction * load),
            self._stop,
        )

    def _store(self, key: Key, result: Result) -> None:
        """Save the replay of one trace at some stepsizes and add it to `results`."""
        self._shared[key].n_left -= 1
        if self._shared[key].n_left == 0:
            del self._shared[key]
        if self.on_result:
            self.on_result(key, result)
        self._add(key, result)

    def _add(self, key: Key, result: Result) -> None:
        """Merge the results of additional stepsizes into `results`."""
        parts = [self.results[key], result] if key in self.results else [result]
        self.results[key] = join_lanes(parts)

    def _estimate_cost(self, key: Key, stepsizes: np.ndarray) -> float:
        """Estimate the cost of replaying one trace at `stepsizes`, in gradient computations.

        One evaluation of the model counts as 20 gradients.
        """
        trace = self.traces[key]
        return float(
            stepsizes.size * (trace.contributions.job.size + 20 * self.horizon.evaluations)
        )

    def _report_progress(self, load: float) -> None:
        """Report that `load` gradients were computed, as a fraction of all work, which may grow."""
        if not self.progress:
            return
        with self._lock:
            fraction = (1.0 - self._reported) * min(1.0, load / max(self._remaining_cost, load))
            self._remaining_cost = max(self._remaining_cost - load, 0.0)
            self._reported += fraction
        self.progress(fraction)
