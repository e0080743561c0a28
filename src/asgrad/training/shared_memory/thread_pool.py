"""The threads of one run, and the model that they share."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple

import numba
import numpy as np

from asgrad._utils.system import check_memory
from asgrad.encoders.base import encode_nothing, encoder_type, n_remembered
from asgrad.engine.replay.loop import KernelParameters
from asgrad.errors import AsgradError, mention
from asgrad.kernels import KernelPointer
from asgrad.kernels.atomics import now
from asgrad.kernels.vectors import squared_norm
from asgrad.memory.constants import (
    DOWNPOUR,
    ENCODES,
    MEASURE_EVERY,
    FEEDBACK,
    GROUPS,
    JOBS,
    KIND,
    MAX_NONFINITE,
    NEVER,
    STEPS,
)
from asgrad.memory.options import SharedMemory
from asgrad.problems.base import CompiledProblem, Problem, gradient_type, sparse_type
from asgrad.recipes import Parts
from asgrad.stepsizes.base import FACTOR
from asgrad.trace.tables import Tables
from asgrad.training.shared_memory import loop
from asgrad.training.shared_memory import sparse_loop as touching
from asgrad.training.shared_memory.buffers import (
    ARRIVED,
    DRAW,
    IN_FLIGHT,
    JOB_DTYPE,
    DRAW_LIMIT,
    LINE,
    LOG_ROWS,
    LOGGED,
    LOCAL_STEPS,
    GROUP_START,
    GROUP_SIZE,
    FINISHED,
    SLOT_BITS,
    RESERVED_STEPS,
    PUBLISHED,
    NONFINITE,
    NONFINITE_JOBS,
    STEP,
    STOP,
    NUMBERED_ROWS,
    WORKER,
    ThreadBuffers,
    make_thread_buffers,
    make_shared_buffers,
)
from asgrad.training.shared_memory.groups import max_averaging_gap
from asgrad.training.shared_memory.to_trace import split_by_thread, logs_to_tables
from asgrad.training.workers.base import worker_buffers

_PATIENCE = 1e-3  # seconds
_HANG_WARNING_SECONDS = 60.0  # seconds, after which it is said that a gradient may hang
_END = JOB_DTYPE.names.index("end")  # type: ignore[union-attr]


class ThreadLimits(NamedTuple):
    """When threads stop by themselves."""

    steps: float = math.inf
    jobs: float = math.inf
    refused: int = 0
    """How many gradients may hold NaN or infinity."""

    def settings(self) -> dict[int, int]:
        """Return what the loop of the threads reads."""
        steps, jobs = (int(min(limit, NEVER)) for limit in (self.steps, self.jobs))
        return {STEPS: steps, JOBS: jobs, MAX_NONFINITE: self.refused}

    def share(self, n_threads: int) -> int:
        """Return how many jobs each of so many threads does if all do as many."""
        if min(self.steps, self.jobs) == math.inf:
            raise AsgradError(
                "SharedMemory: evenly shares out steps or jobs, got a run without such a limit; "
                "give one, or leave evenly out."
            )
        return -(-int(min(self.steps, self.jobs, NEVER)) // n_threads)


class SharedMemoryPool:
    """Threads that share a model, for one run.

    Parameters
    ----------
    problem : Problem
    workers : SharedMemory
    parts : Parts
        Stepsize rule and encoder; what else a recipe may have is not looked at.
    rules : Rules
        What their kernels read.
    x : numpy.ndarray
        Where the run starts, of shape (dim,) and the dtype in which it computes.
    stepsize : float
    key : int
        Of the stream from which rows and noise follow.
    limits : Limits
    """

    def __init__(
        self, problem: Problem, workers: SharedMemory, parts: Parts, rules: KernelParameters, x: np.ndarray,
        stepsize: float, key: int, limits: ThreadLimits,
    ):  # fmt: skip
        scheme, dtype, encoder = workers.scheme, x.dtype.name, parts.encoder
        self.n_threads = n_threads = problem.n_workers
        settings = {
            **scheme.settings(),
            **limits.settings(),
            MEASURE_EVERY: min(workers.measure_every * problem.dim, NEVER),
            ENCODES: int(rules.encodes),
            FEEDBACK: rules.feedback,
        }
        numbers, n_places = (rules.stepsize, rules.encoder), scheme.n_places(n_threads)
        has_copies = settings[KIND] == DOWNPOUR
        # Of its own each thread has a gradient; with an encoder that as it was computed, what it
        # has kept back, what the encoder remembers, and what it did before.
        n_own = 1 + (2 + has_copies + 2 * n_remembered(encoder) if encoder else 0)
        n_vectors = n_places + n_threads * n_own
        spaces = 8 * n_threads * (encoder.n_scratch(problem.dim) if encoder else 0)
        what = f"{n_vectors} vectors of dimension {problem.dim}"
        check_memory("SharedMemory", what, n_vectors * x.nbytes + spaces, "take fewer workers")
        pace = n_threads if has_copies else 1  # of a copy; γP g, not γ (P g)
        encoding = (n_threads, encoder.reach) if encoder else (0, 1.0)
        self.shared = make_shared_buffers(n_places, x, settings, pace * stepsize, *numbers, *encoding)
        blocks = [scheme.block(i, problem.dim, n_threads, problem.shapes) for i in range(n_threads)]
        mates = [scheme.mates(i, n_threads) for i in range(n_threads)]
        needed = partial(_needed, self.shared.settings, blocks, mates, problem.dim)
        problem = problem.for_threads(  # an encoder sees all of a gradient
            list(self.shared.models[:, : problem.dim, 0]),
            None if scheme.takes_all or encoder else needed,
        )
        self.error: BaseException | None = None
        """What a gradient has raised."""
        self.ended = threading.Event()
        """Set once a thread has found that the run is over."""
        self._is_broken_off = False
        self._dim, self._dtype, self._stepsize = problem.dim, dtype, stepsize
        self._size = math.sqrt(squared_norm(x))
        self._data, self._key = problem.packed(x.dtype), key
        self._work = _loop_of(problem, scheme.takes_sparse and encoder is None, parts, dtype)
        self._look = loop.get_model_reader(dtype)
        loop.prepare(self.shared.cells)
        self._own = [
            make_thread_buffers(
                i, scheme.places(i, n_threads), blocks[i],
                problem.dim, dtype, worker_buffers(problem, dtype), encoder,
                self.shared.residuals[i] if encoder and not has_copies else None,
            )
            for i in range(n_threads)
        ]  # fmt: skip
        self._share = limits.share(n_threads) if workers.balanced else NEVER
        for own, some in zip(self._own, mates, strict=True):
            own.cursor[[DRAW_LIMIT, GROUP_START, GROUP_SIZE]] = self._share, some.start, len(some)
        self.logs: list[np.ndarray] = []
        """What was handed in, in this order, each by one thread: arrays of `JOB_DTYPE`."""
        self._zero, self._before = now(), 0.0  # the clock begins anew with the threads
        self._together = threading.Barrier(n_threads + 1)  # whoever looks on is one of them
        self._threads = [
            threading.Thread(target=self._run, args=(own,), daemon=True, name="asgrad-memory")
            for own in self._own
        ]

    def restore(self, state: dict[str, np.ndarray], logs: list[np.ndarray], seconds: float) -> None:
        """Take the place of a team whose `state` and logs were taken after so many seconds.

        Threads may be mixed in a log, but what stands in one stays before all of the next.
        """
        shared, log = self.shared, np.concatenate([np.empty(0, JOB_DTYPE), *logs])
        self.logs = [one for mixed in logs for one in split_by_thread(mixed)]
        shared.models[: len(state["models"]), : self._dim] = state["models"]
        for own, kept in zip(self._own, state.get("kept_back", ()), strict=False):
            own.residuals[:] = shared.residuals[own.cursor[WORKER]] = kept
        shared.counts[:] = state["counts"]
        steps, arrived = log["step"], log["step"] != IN_FLIGHT
        shared.cells[STEP], shared.cells[ARRIVED] = (steps >= 0).sum(), arrived.sum()
        shared.cells[RESERVED_STEPS] = shared.cells[STEP]
        shared.cells[PUBLISHED] = shared.cells[STEP] << SLOT_BITS  # in the first place
        # There may be more already than the run is now to have.
        shared.settings[STEPS] = max(shared.settings[STEPS], shared.cells[STEP])
        shared.cells[NONFINITE_JOBS] = (steps == NONFINITE).sum()
        draws = np.bincount(log["worker"][arrived], minlength=self.n_threads)
        for own, memory, draw in zip(self._own, state["memories"], draws, strict=True):
            own.memory[:], own.cursor[DRAW] = memory, draw
        self._before = seconds

    def start(self) -> None:
        """Let the threads begin, and the clock: to compile was no time of the run."""
        try:
            for thread in self._threads:
                thread.start()
        except BaseException:  # there may be no more threads
            self._together.abort()
            raise
        self._zero = now() - int(1e9 * self._before)
        self._meet()

    def pause(self) -> bool:
        """Have every thread finish its job and wait, so that nothing is half written, whatever the
        scheme; unless the run is over. Say whether they do: then `unpause` must follow."""
        with _aloud():
            try:
                return bool(loop.pause(self.shared.cells)) and self._meet()
            except KeyboardInterrupt:
                self._is_broken_off = True
                raise

    def unpause(self) -> None:
        """Let them begin the next job."""
        self.shared.cells[STOP] = 0
        self._meet()

    def stop(self) -> None:
        """Have every thread finish the job that it is at, and wait for them."""
        self.shared.cells[STOP] = FINISHED
        if self._is_broken_off:  # nobody waits a second time for what may hang
            raise KeyboardInterrupt
        with _aloud():
            for thread in self._threads:
                if thread.ident is not None:
                    thread.join()

    def _meet(self) -> bool:
        """Wait for all threads; say whether they came. Where one has ended the run is over."""
        try:
            self._together.wait()
        except threading.BrokenBarrierError:
            return False
        return True

    def clock(self) -> float:
        """Return the seconds of the run, once it has started."""
        return (now() - self._zero) / 1e9

    def state(self) -> dict[str, Any]:
        """Return copies of what `restore` needs beside the logs, while no thread works."""
        n_groups = int(self.shared.settings[GROUPS])
        copies = self.shared.models[:n_groups, : self._dim]
        return {
            "models": copies.copy() if n_groups > 1 else self.look()[1][None],
            "kept_back": self.shared.residuals.copy(),
            "counts": self.shared.counts.copy(),
            "memories": np.stack([own.memory for own in self._own]),
        }

    def look(self) -> tuple[int, np.ndarray]:
        """Return the step and a copy of the model, of shape (dim, 1), as they are now."""
        x = np.empty((self._dim, 1), self._dtype)
        return self._look(self.shared, x), x

    @property
    def n_steps(self) -> int:
        """How many steps were made, or begun."""
        counted, published = self.shared.cells[[STEP, PUBLISHED]].tolist()
        return min(max(counted, published >> SLOT_BITS), int(self.shared.settings[STEPS]))

    @property
    def n_arrived(self) -> int:
        """How many jobs have arrived, where that is limited."""
        return int(self.shared.cells[ARRIVED])

    @property
    def n_logged(self) -> int:
        """How many jobs stand in the logs, but for the last few of every thread."""
        return sum(log.size for log in self.logs)

    @property
    def n_refused(self) -> int:
        """How many gradients held NaN or infinity."""
        return int(self.shared.cells[NONFINITE_JOBS])

    @property
    def bound(self) -> dict[str, float]:
        """What a trace needs to say of the run beside its tables, for its bounds: how many steps
        averages were apart, and by how many stepsizes a step may be rounded, nearly."""
        counts, found = self.shared.counts, dict[str, float]()
        if counts.size > LINE:
            found["apart"] = max_averaging_gap(counts, self.n_steps)
        if self._dtype == "float32":  # in double precision it comes to nothing
            size = max(self._size, math.sqrt(squared_norm(self.look()[1])))
            if np.isfinite(size):
                found["rounding"] = float(np.finfo(self._dtype).eps) * size / self._stepsize
        return found

    def tables(self) -> Tables:
        """Return the run's tables, once it has ended."""
        return logs_to_tables(self.logs, self._stepsize)

    def _run(self, own: ThreadBuffers) -> None:
        """Be one of the threads: work until the run ends, and wait wherever it pauses."""
        try:
            # All at once: else the first may have done a short run before others are there.
            while self._meet():
                self._take_part(own)
                if self.shared.cells[STOP] == FINISHED or not self._meet():
                    return
        except BaseException as error:  # raised again where the run was started
            self.error = self.error or error
            self.shared.cells[STOP] = FINISHED
        finally:
            self._together.abort()
            self.ended.set()

    def _take_part(self, own: ThreadBuffers) -> None:
        """Work until the run ends or pauses; hand in each log that is full."""
        n_jobs = LOG_ROWS
        while n_jobs == LOG_ROWS or self._is_needed(own):
            try:
                with np.errstate(all="ignore"):
                    self._work(self._data, self._key, self.shared, own)
            finally:  # also what was done before a gradient has raised something
                if own.cursor[LOCAL_STEPS]:
                    loop.get_exchange(self._dtype)(self.shared, own)
                n_jobs = int(own.cursor[LOGGED])
                log = own.log[:n_jobs].copy()
                log[:, _END] -= self._zero
                if n_jobs:
                    self.logs.append(log.view(JOB_DTYPE)[:, 0])
                own.cursor[LOGGED] = own.cursor[NUMBERED_ROWS] = 0

    def _is_needed(self, own: ThreadBuffers) -> bool:
        """Wait while others are at their share, or at the last steps; say whether some are left:
        given back, or not made by jobs that were dropped."""
        cells, steps = self.shared.cells, self.shared.settings[STEPS]
        while cells[STOP] == 0 and own.cursor[DRAW] >= own.cursor[DRAW_LIMIT]:
            if all(other.cursor[DRAW] >= self._share for other in self._own):
                own.cursor[DRAW_LIMIT] = NEVER
            else:
                self.ended.wait(_PATIENCE)
        while cells[STOP] == 0 and cells[RESERVED_STEPS] >= steps:
            time.sleep(_PATIENCE)
        return bool(cells[STOP] == 0)


@contextmanager
def _aloud() -> Iterator[None]:
    """Wait for threads, and say so if that takes long."""

    def warn() -> None:
        text = (
            f"SharedMemory: all wait for a gradient that has taken {_HANG_WARNING_SECONDS:g} s more. If it hangs, "
            "Ctrl-C, twice, breaks the run off; its last checkpoint is kept."
        )
        mention(text)

    timer = threading.Timer(_HANG_WARNING_SECONDS, warn)
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        timer.cancel()


def _needed(
    settings: np.ndarray, blocks: list[tuple[int, int]], mates: list[range], dim: int, owner: int,
    draw: int,
) -> tuple[int, int]:  # fmt: skip
    """Return which coordinates a gradient changes that is of the rows of `owner`."""
    some = mates[owner]
    thread = some[(some.index(owner) - draw // 2) % len(some)]
    return blocks[thread] if loop.is_partial(settings, draw) else (0, dim)


def _loop_of(problem: Problem, takes_sparse: bool, parts: Parts, dtype: str) -> Callable[..., None]:
    """Return what a thread does over and over, with the kernels that it calls."""
    kernels, f = problem.kernels(), numba.from_dtype(np.dtype(dtype))
    encode = type(parts.encoder).kernel if parts.encoder else encode_nothing
    others = KernelPointer(encode, encoder_type(f)), KernelPointer(type(parts.stepsize).kernel, FACTOR)
    if not isinstance(problem, CompiledProblem):
        return partial(loop.plain_loop(dtype), kernels.gradient, *others)
    if kernels.sparse is not None and takes_sparse:
        gradient = KernelPointer(kernels.sparse, sparse_type(f))
        return partial(touching.compiled_loop(dtype), gradient, *others)
    return partial(loop.compiled_loop(dtype), KernelPointer(kernels.gradient, gradient_type(f)), *others)
