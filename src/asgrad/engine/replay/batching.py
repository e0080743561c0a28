"""The lanes of a replay: what they share, and how a block of them goes through a run."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np

from asgrad._utils.system import check_memory
from asgrad.engine.replay.buffers import (
    ReplayBuffers,
    estimate_buffer_bytes,
    evaluation_batch_size,
    keep_lanes,
    describe_buffers,
    allocate_buffers,
)
from asgrad.engine.replay.diagnostics import N_MEASURED, Probe
from asgrad.engine.replay.loop import (
    EVALUATION,
    N_CURSORS,
    PAUSE,
    STEP,
    TAKEN,
    ReplayCalls,
    KernelParameters,
    bind_calls,
    make_calls,
    compile_replay_loop,
    make_python_calls,
    replay_loop,
)
from asgrad.engine.replay.plan import Plan
from asgrad.engine.replay.result import Status
from asgrad.kernels.random import Purpose, stream_key
from asgrad.kernels.vectors import aligned_zeros
from asgrad.problems.base import CompiledProblem, Packed, Problem
from asgrad.recipes import Parts

MEMORY_HINT = (
    "replay fewer stepsizes or seeds at once, on fewer threads or in float32, or insist: "
    "force=True, on the command line --insist"
)
DIVERGENCE_FACTOR = 1e8
_SHORT = 0.05  # seconds that a request to stop may well go unheard
_MOST_STEPS = 1 << 20  # at a time


class Interrupted(Exception):
    """A replay was told to stop before its end."""


@dataclass
class ReplayTask:
    """What all blocks of lanes of a replay share."""

    problem: Problem
    plan: Plan
    n_slots: int
    n_entries: int
    dtype: str
    x0: np.ndarray
    rules: KernelParameters
    parts: Parts
    packed: Packed
    n_lanes: int = 1
    views: bool = False
    probe: Probe | None = None
    probe_lock: threading.Lock = field(default_factory=threading.Lock)
    progress: Callable[[float], None] | None = None
    stop: threading.Event = field(default_factory=threading.Event)

    @property
    def local(self) -> bool:
        """Whether there are jobs of several gradients."""
        return bool((self.plan.work > 1).any())

    @property
    def n_steps(self) -> int:
        """How many steps there are."""
        return self.plan.first_row.size - 1

    @property
    def n_measured(self) -> int:
        """How many steps' views are measured."""
        return self.n_steps if self.views else 0

    def call_probe(self, first: int, lanes: np.ndarray, good: np.ndarray, seen: list[np.ndarray]) -> None:
        """Let the probe see evaluations, from number `first` on, in the lanes that are `good`."""
        assert self.probe is not None
        for step, kept, *blocks in zip(self.plan.evaluated[first:], good, *seen, strict=False):
            if kept.any():
                with self.probe_lock:
                    self.probe(int(step), lanes[kept], *(block[:, kept] for block in blocks))

    def report_progress(self, lanes: float) -> None:
        """Report progress, in lanes."""
        if self.progress and lanes > 0:
            self.progress(lanes / self.n_lanes)

    def get_loop(self) -> tuple[Callable, ReplayCalls]:
        """Return the walk and what it calls."""
        calls = make_calls(self.problem.kernels().gradient, self.parts, views=self.views)
        if isinstance(self.problem, CompiledProblem):
            return compile_replay_loop(self.dtype), bind_calls(calls, self.dtype)
        return replay_loop, make_python_calls(calls, self.dtype)

    def check_memory(self, n_lanes: int, at_once: int) -> None:
        """Refuse what memory cannot hold: working spaces of so many lanes each, and the result."""
        working = estimate_buffer_bytes(
            self.problem, self.parts, n_lanes, self.dtype, self.n_slots, self.n_entries,
            local=self.local, views=self.views,
        )  # fmt: skip
        models = 2 * np.dtype(self.dtype).itemsize * self.problem.dim  # joined in the end
        result = self.n_lanes * (models + 2 * 4 * 8 * self.plan.evaluated.size)
        result += 2 * 8 * N_MEASURED * self.n_lanes * self.n_measured  # and made into the result
        named = describe_buffers(self.problem, self.parts, self.n_slots, self.n_entries)
        check_memory(
            "replay",
            f"{self.n_lanes} lanes with {named}",
            at_once * working + result,
            MEMORY_HINT,
        )

    def blocks(self, stepsizes: np.ndarray) -> ReplayBuffers:
        """Return the working space of some lanes, at x_0."""
        blocks = allocate_buffers(
            self.problem, self.parts, stepsizes, self.dtype, self.n_slots, self.n_entries,
            local=self.local, n_measured=self.n_measured,
        )  # fmt: skip
        blocks.models[self.plan.slot[0]] = self.x0[:, None]
        blocks.virtual[:1] = self.x0[:, None]
        return blocks

    def model(self, blocks: ReplayBuffers, step: int) -> np.ndarray:
        """Return x_step, (dim, n_lanes), where the walk has come to it."""
        model: np.ndarray = blocks.models[self.plan.slot[step]]
        return model

    def keep_lanes(self, blocks: ReplayBuffers, lanes: np.ndarray) -> ReplayBuffers:
        """Return the blocks of the lanes that are marked."""
        return keep_lanes(blocks, lanes)


class LaneResults(NamedTuple):
    """What some lanes came to."""

    metrics: np.ndarray
    """float64 of shape (n_evaluations, 4, n_lanes)."""
    models: np.ndarray
    """The last ones, (dim, n_lanes)."""
    status: list[Status]
    distances: np.ndarray
    """As in `ReplayBuffers`; NaN where a lane had diverged."""


def run_batches(task: ReplayTask, blocks: list[tuple[int, int, np.ndarray]], threads: int) -> list[LaneResults]:
    """Run all blocks of lanes, on several threads where there are several."""
    if threads == 1 or len(blocks) == 1:
        return [_run_block(task, *block) for block in blocks]
    with ThreadPoolExecutor(threads) as pool:
        futures = [pool.submit(_run_block, task, *block) for block in blocks]
        try:
            return [future.result() for future in futures]
        except BaseException:  # Ctrl-C as well: the others are told to stop
            task.stop.set()
            raise


def _run_block(task: ReplayTask, seed: int, first: int, stepsizes: np.ndarray) -> LaneResults:
    """Run some lanes, of which `first` is the number of the first among all."""
    lanes, n_evaluations = _Lanes(task, first, stepsizes), task.plan.evaluated.size
    key = stream_key(seed, Purpose.GRADIENT)
    go_on, calls = task.get_loop()
    cursor = np.zeros(N_CURSORS, np.int64)
    cursor[PAUSE] = 64
    unevaluated = task.n_steps if n_evaluations == 0 else 0
    with np.errstate(all="ignore"):
        while lanes.alive.size and (lanes.evaluated < n_evaluations or cursor[STEP] < unevaluated):
            if task.stop.is_set():
                raise Interrupted
            start, before = time.perf_counter(), cursor[STEP]
            go_on(calls, task.packed, key, task.plan, task.rules, lanes.blocks, cursor)
            if time.perf_counter() - start < _SHORT:  # coming back costs some 50 µs
                cursor[PAUSE] = min(2 * cursor[PAUSE], _MOST_STEPS)
            if n_evaluations == 0:
                task.report_progress((cursor[STEP] - before) * stepsizes.size / task.n_steps)
            elif cursor[EVALUATION] == n_evaluations or _is_full(lanes.blocks, cursor):
                lanes.evaluate(int(cursor[STEP]), int(cursor[TAKEN]))
                cursor[TAKEN] = 0
    return lanes.done(int(cursor[STEP]))


class _Lanes:
    """A block of lanes under way: those that go on, and what is known of all."""

    def __init__(self, task: ReplayTask, first: int, stepsizes: np.ndarray):
        self._task, self._first, self._n_lanes = task, first, stepsizes.size
        # The last lane once or several times more, if so many are computed faster; `done` cuts off.
        padded = np.pad(stepsizes, (0, task.problem.lanes_beside(stepsizes.size)), "edge")
        self.blocks = _with_snapshots(task, task.blocks(padded), stepsizes.size)
        self.alive = np.arange(padded.size)
        """Those that have not diverged, and stand in the blocks."""
        self.evaluated = 0
        """How many models have been."""
        self._kernel = task.problem.kernels().evaluation
        self._metrics = np.full((task.plan.evaluated.size, 4, padded.size), np.nan)
        self._models = np.empty((task.problem.dim, padded.size), task.dtype)
        self._limits = np.full(padded.size, np.inf)
        self._distances: np.ndarray | None = None  # until a lane has diverged

    def evaluate(self, step: int, taken: int) -> None:
        """Evaluate the `taken` columns that wait, the walk being at `step`; end what diverged."""
        task, alive, begin = self._task, self.alive, self.evaluated
        n_own = int(np.searchsorted(alive, self._n_lanes))
        values, *seen = _evaluate(task, self._kernel, self.blocks, taken, n_own)
        judged = _judged(task.problem, values)
        if begin == 0:
            self._limits[alive] = DIVERGENCE_FACTOR * np.maximum(1.0, judged[0])
        # A lane has diverged from its first bad evaluation on.
        good = np.isfinite(values[:, 0]) & np.isfinite(judged) & (judged <= self._limits[alive])
        good = np.logical_and.accumulate(good, axis=0)
        self.evaluated += len(values)
        self._metrics[begin : self.evaluated, :, alive] = np.where(good[:, None], values, np.nan)
        self._models[:, alive] = task.model(self.blocks, step)
        # How many models are evaluated at once depends on the lanes; where one ends may not.
        ended = np.flatnonzero(~good[-1, :n_own])
        first_bad = good[:, ended].sum(axis=0)
        self._models[:, alive[ended]] = seen[0][first_bad, :, ended].T
        if task.probe:
            task.call_probe(begin, self._first + alive[:n_own], good[:, :n_own], seen)
        del seen  # before the blocks are made anew
        task.report_progress(len(values) * self._n_lanes / task.plan.evaluated.size)
        if not good[-1].all():
            distances = self._measured(step)
            for lane, end in zip(alive[ended], task.plan.evaluated[begin + first_bad], strict=True):
                distances[:, end:, lane] = np.nan
            self.alive, kept = alive[good[-1]], task.keep_lanes(self.blocks, good[-1])
            self.blocks = _with_snapshots(task, kept, n_own - ended.size)

    def done(self, step: int) -> LaneResults:
        """Return what the lanes that were asked for came to, the walk having ended at `step`."""
        task, n_lanes, alive = self._task, self._n_lanes, self.alive
        n_evaluations, models = task.plan.evaluated.size, self._models
        distances = self.blocks.distances if self._distances is None else self._measured(step)
        if n_evaluations == 0:
            models[:] = task.model(self.blocks, task.n_steps)
            alive = alive[np.isfinite(models).all(axis=0)]
        else:  # some are left where all lanes have diverged
            task.report_progress((n_evaluations - self.evaluated) * n_lanes / n_evaluations)
        status = [Status.FINISHED if lane in alive else Status.DIVERGED for lane in range(n_lanes)]
        own = np.s_[..., :n_lanes]
        return LaneResults(self._metrics[own], models[own], status, distances[own])

    def _measured(self, step: int) -> np.ndarray:
        """Return what is measured of all lanes, of those that are alive up to `step`; else NaN."""
        measured = self.blocks.distances
        if self._distances is None:
            self._distances = np.full((*measured.shape[:2], self._limits.size), np.nan)
        self._distances[:, :step, self.alive] = measured[:, :step]
        return self._distances


def _judged(problem: Problem, values: np.ndarray) -> np.ndarray:
    """Return what divergence is judged by: ‖∇f‖, or |f| where it is not computed."""
    judged: np.ndarray = np.sqrt(values[:, 1]) if problem.evaluates_gradient else abs(values[:, 0])
    return judged


def _with_snapshots(task: ReplayTask, blocks: ReplayBuffers, n_own: int) -> ReplayBuffers:
    """Return the blocks with room for as many models of `n_own` lanes as are evaluated together."""
    problem, n_lanes, n_own = task.problem, blocks.stepsizes.size, max(1, n_own)
    n_columns = evaluation_batch_size(problem.dim, n_own)
    n_floats, n_picks = problem.workspace(max(n_lanes, n_columns + problem.lanes_beside(n_columns)))
    snapshots = aligned_zeros((problem.dim, n_columns // n_own * n_lanes), task.dtype)
    return blocks._replace(
        snapshots=snapshots, scratch=aligned_zeros(n_floats, task.dtype), picks=np.arange(n_picks)
    )


def _is_full(blocks: ReplayBuffers, cursor: np.ndarray) -> bool:
    """Say whether no further snapshot fits."""
    return bool(cursor[TAKEN] + blocks.stepsizes.size > blocks.snapshots.shape[1])


def _evaluate(
    task: ReplayTask, evaluate: Callable, blocks: ReplayBuffers, taken: int, n_own: int
) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Return the metrics of the models that wait; of the first `n_own` lanes also these, and ∇f.

    Evaluations come first. The other lanes are as the last of these, and are not evaluated.
    """
    dim, n_lanes = task.problem.dim, blocks.stepsizes.size
    own = blocks.snapshots[:, :taken].reshape(dim, -1, n_lanes)[..., :n_own].reshape(dim, -1)
    n_columns = own.shape[1]
    shape = dim, n_columns + task.problem.lanes_beside(n_columns)
    x, gradients = aligned_zeros(shape, task.dtype), aligned_zeros(shape, task.dtype)
    x[:, :n_columns], gradients[:] = own, np.nan
    metrics = np.full((4, shape[1]), np.nan)
    evaluate(*task.packed, x, metrics, gradients, blocks.scratch, blocks.picks)
    values, models, slopes = (
        found[:, :n_columns].reshape(len(found), -1, n_own).swapaxes(0, 1)
        for found in (metrics, x, gradients)
    )
    return values[..., np.minimum(np.arange(n_lanes), n_own - 1)], models, slopes
