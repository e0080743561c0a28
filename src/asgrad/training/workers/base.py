"""What a live run asks of its workers, whatever they are, and what each of them computes."""

from __future__ import annotations

import math
import queue
import statistics
import threading
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from copy import copy
from dataclasses import dataclass, field, fields
from typing import Any, ClassVar, NamedTuple

import numpy as np
from numba import from_dtype

from asgrad.encoders import Encoder
from asgrad.encoders.base import (
    encode_job,
    encoder_type,
    feedback_of,
    n_remembered,
    stray,
    strays_of,
)
from asgrad.errors import (
    AsgradError,
    ArgumentTypeError,
    as_number,
    check_integer,
    check_positive,
    safe_ndim,
    short_repr,
)
from asgrad.kernels import KernelPointer
from asgrad.kernels.vectors import is_finite
from asgrad.problems.base import Problem
from asgrad.trace import JobStatus, Tables
from asgrad.training.workers.encoder_state import JobHistory, RollbackMark, EncoderState
from asgrad.work import Work
from asgrad.work.base import add_up_gradients, n_local_blocks, rule_of

NOT_FINITE = "the gradient, or its code, holds NaN or infinity"
POLL_INTERVAL = 0.5
"""Seconds after which `Session.wait` returns in any case, so that deadlines are looked at."""
MAX_WAIT = 1e9
"""Seconds that anything waits or sleeps at most; systems refuse to wait for centuries."""
_HELD_UP = 5.0  # seconds without a look after which the process must have been stopped
_REMEMBERED = 31  # job times that a worker's median is taken over
_FEWEST = 5  # jobs before a worker's median counts
_TRIED = 4  # draws, of which one has to work before a run begins


@dataclass(slots=True, eq=False)
class Job:
    """A job of a live run whose story is not over."""

    row: int
    worker: int
    read_step: int
    draw: int
    assign_time: float
    start_time: float = math.nan
    finish_time: float = math.nan
    """When its gradient was sent, where that takes time of its own."""
    arrival_time: float = math.nan
    fate: JobStatus = JobStatus.IN_FLIGHT
    gradient: np.ndarray | None = None
    """Between its arrival and the first step that uses it."""
    slot: int = -1
    """Of the server's ledger."""
    work: int = 1
    """How many gradients it is made of."""
    fresh: bool = False
    """Its worker had forgotten, before it, what its encoder remembered."""
    delivered: bool = False
    """The server has taken its gradient."""


class Arrival(NamedTuple):
    """What became of a job: its gradient, or why there is none."""

    job: Job
    gradient: np.ndarray | None
    """float of shape (dim, 1)."""
    failure: str = ""
    refused: bool = False
    """The gradient held NaN or infinity; that is no failure of the worker."""
    gone: bool = False
    """The worker takes no more jobs, unless it joins again."""


def make_arrival(job: Job, found: np.ndarray | str) -> Arrival:
    """Return the arrival of a gradient, or of the reason why a worker refuses it."""
    if isinstance(found, str):
        return failed_arrival(job, found)._replace(refused=True)
    return Arrival(job, found)


def failed_arrival(job: Job, why: str, gone: bool = False) -> Arrival:
    """Return the arrival of a job that brought no gradient."""
    return Arrival(job, None, format_failure(job.worker, job.draw, why), gone=gone)


def format_failure(worker: int, draw: int, why: str) -> str:
    """Return what is said of a gradient that failed."""
    return f"worker {worker}, draw {draw}: {why}"


class Joined(NamedTuple):
    """A worker that was gone takes jobs again."""

    worker: int


class Left(NamedTuple):
    """A worker takes no more jobs, until it joins again; of those that it has, the run hears."""

    worker: int


class Stopwatch:
    """Seconds since a run began, without those between a checkpoint and its resumption."""

    def __init__(self, elapsed: float):
        self._elapsed = elapsed
        self.start()

    def start(self) -> None:
        """Begin here."""
        self._began = time.perf_counter() - self._elapsed

    def __call__(self) -> float:
        """Return the seconds."""
        return time.perf_counter() - self._began


@dataclass(frozen=True)
class RunContext:
    """What a live run gives its workers."""

    problem: Problem
    key: int
    """Of the stream from which rows and noise follow."""
    dtype: str
    seed: int
    clock: Stopwatch
    """The run's."""
    deliver: Callable[[Sequence[Arrival | Joined | Left]], bool]
    """Tell the run what happened, from any thread, which may deal with what others told as well:
    it may submit jobs before it returns. True: something waits, call it again when there is
    nothing else to do; nothing need be told then."""
    wanted: threading.Event
    """Set when the thread that called `train` has to do something: the run has ended, or something
    waits with which nobody else deals."""
    until_time: float = math.inf
    """When the run ends, if nothing else ends it before."""
    interrupt: Callable[[], None] = lambda: None
    """End the run soon, as Ctrl-C does; from any thread."""
    next_alarm: Callable[[], float] = lambda: math.inf
    """When the first of the method's alarms is due."""
    kept: Any = None
    """What a session of the same workers returned as its `state` before a checkpoint."""
    encoder: Encoder | None = None
    """What every worker does to its gradients before it delivers them; fitted to the problem."""
    work: Work | None = None
    """How one gradient of a job leads to the next."""
    resumed: bool = False
    """The run goes on from a checkpoint."""
    past: Callable[[], Tables] | None = None
    """Returns what has happened before that; None: nothing."""
    memories: np.ndarray | None = None
    """What a session returned as its `memories` before that."""
    is_saved: bool = False
    """Checkpoints are written."""
    stepsize: float = 0.0
    """γ, for workers that go on by themselves."""


class Workers(ABC):
    """Who computes in a live run: options, and nothing that changes.

    All state of a run is in the session that `open` returns, so that one object serves many runs,
    also at once.
    """

    is_virtual: ClassVar[bool] = False
    """Whether the run's clock shows what the session says, and nothing is done beside the run."""

    @property
    def times_label(self) -> str:
        """What the trace says of how long jobs took."""
        return f"measured:{type(self).__name__.lower()}"

    def clock(self, elapsed: float) -> Stopwatch:
        """Return the clock of a run, of which so many seconds were before."""
        return Stopwatch(elapsed)

    @abstractmethod
    def open(self, context: RunContext) -> Session:
        """Start the workers of a run."""


class Session(ABC):
    """The workers of one run. Only the run itself submits, waits and closes."""

    sends: bool = False
    """Whether gradients take time of their own on their way: each job then says when it was sent.
    """

    rescue: Callable[[Any], None] | None = None
    """If somebody sets it, called with the `Training` so far before `train` raises what has ended
    the run."""

    @abstractmethod
    def submit(self, job: Job, x: np.ndarray) -> bool:
        """Queue a job at model `x`, of shape (dim, 1); False if its worker is gone."""

    @abstractmethod
    def wait(self, until: float) -> Sequence[Arrival | Joined | Left]:
        """Return what has happened and was not delivered, in its order; wait for it if need be.

        It may return nothing once the run's clock shows `until`, the run ends, or half a second
        has passed: then the run looks whether something else is due.
        """

    def may_join(self) -> bool:
        """Say whether a worker that is gone may still join."""
        return False

    def is_away(self, worker: int) -> bool:
        """Say whether a worker is away when a run goes on from a checkpoint."""
        return False

    def state(self) -> Any:
        """Return what a session that goes on from here is to know, as JSON can hold it."""
        return None

    def memories(self) -> Any:
        """Return what encoders remember, for a checkpoint, in arrays that nobody changes, or what
        `np.array` makes one of; of shape (n_workers, n_blocks, dim, 1). NaN of a worker: one that
        goes on from there begins anew. None: all do, or nothing is remembered."""
        return None

    def facts(self) -> dict[str, Any]:
        """Return, once it is closed, what the trace's header says of these workers, by field."""
        return {}

    @abstractmethod
    def close(self) -> None:
        """Stop the workers."""


@dataclass(frozen=True)
class FailurePolicy:
    """How many workers there are to be, when one has failed, and how often it may."""

    owner: str
    n_workers: int | None
    timeout_factor: float
    min_timeout: float
    first_deadline: float
    restarts: int

    @classmethod
    def of(cls, options: Any) -> FailurePolicy:
        """Return those that the options of workers name, checked."""
        names = [each.name for each in fields(cls)[1:]]
        return cls(type(options).__name__, *(getattr(options, name) for name in names))

    def __post_init__(self) -> None:
        if self.n_workers is not None:
            check_integer(self.owner, "n_workers", self.n_workers, minimum=1)
        for name in ("timeout_factor", "min_timeout", "first_deadline"):
            check_positive(self.owner, name, getattr(self, name))
        check_integer(self.owner, "restarts", self.restarts, minimum=0)

    def check_workers(self, there: int) -> None:
        """Refuse a problem with another number of workers."""
        check_n_workers(self.owner, self.n_workers, there)


@dataclass
class WorkerHealth:
    """How a worker has done."""

    limits: FailurePolicy
    durations: deque[float] = field(default_factory=lambda: deque(maxlen=_REMEMBERED))
    failures: int = 0
    """In a row, but for what has no server, where all of them count."""
    n_abandoned: int = 0
    """Threads that hang; each holds memory, so that one is never forgiven."""

    @property
    def timeout(self) -> float:
        """The seconds after which a job of this worker is given up."""
        if len(self.durations) < _FEWEST:
            return self.limits.first_deadline
        return max(
            self.limits.min_timeout, self.limits.timeout_factor * statistics.median(self.durations)
        )

    def record_failure(self) -> bool:
        """Count a failure; say whether the worker has had its last chance."""
        self.failures += 1
        return self.failures > self.limits.restarts


_HELD: deque[list[float]] = deque(maxlen=1000)
"""From when to when workers were last held up, by the system's monotonic clock."""


@contextmanager
def suspend_timeouts(workers_wait: AbstractContextManager[Any] | None) -> Iterator[None]:
    """Enter what has workers wait, if anything does; their deadlines stand still meanwhile."""
    with ExitStack() as held:
        if workers_wait is not None:
            held.enter_context(workers_wait)
            span = [time.monotonic(), math.inf]
            _HELD.append(span)
            held.callback(lambda: span.__setitem__(1, time.monotonic()))
        yield


class TimeoutClock:
    """How long jobs have been under way while this process was awake.

    One that is stopped, by Ctrl-Z or along with its machine, does not hear of what has ended
    meanwhile, or stops it too: nobody is late for that. Nor for having waited, see `suspend_timeouts`.
    """

    def __init__(self, clock: Callable[[], float]):
        self._clock, self._looked, self._since = clock, math.inf, -math.inf

    def look(self) -> None:
        """Notice whether it was stopped; to be called again within `POLL_INTERVAL` seconds or so."""
        now = self._clock()
        if now - self._looked > _HELD_UP:
            self._since = now
        self._looked = now

    def after(self, started: float) -> float:
        """Return the seconds since a job was started, or since the process woke up."""
        passed, now = self._clock() - max(started, self._since), time.monotonic()
        spans = (min(end, now) - max(begin, now - passed) for begin, end in _HELD.copy())
        return passed - sum(span for span in spans if span > 0)


def check_n_workers(
    owner: str, n_workers: int | None, there: int, name: str = "n_workers"
) -> None:
    """Refuse a problem with another number of workers than was asked for, if it was."""
    if n_workers not in (None, there):
        raise AsgradError(
            f"{owner}: the problem has {there} workers, {name} is {n_workers}; give the problem "
            f"that many, or leave {name} out."
        )


def check_slowdown(owner: str, slowdown: Sequence[float] | None, n_workers: int) -> list[float]:
    """Return each worker's factor; by default 1."""
    if slowdown is None:
        return [1.0] * n_workers
    if safe_ndim(slowdown) != 1:
        raise ArgumentTypeError(
            f"{owner}: slowdown must hold one number for each worker, for instance [1, 1, 5], got "
            f"{short_repr(slowdown)}."
        )
    factors = [as_number(owner, "a slowdown", factor) for factor in slowdown]
    for factor in factors:
        if not 1 <= factor < math.inf:
            raise AsgradError(f"{owner}: a slowdown must be >= 1 and finite, got {factor:g}.")
    if len(factors) != n_workers:
        raise AsgradError(
            f"{owner}: slowdown must hold one number for each of the {n_workers} workers, got "
            f"{len(factors)}."
        )
    return factors


class Computation:
    """What one worker computes: what a job delivers, encoded; with data and working space."""

    def __init__(
        self,
        problem: Problem,
        dtype: str,
        key: int,
        worker: int,
        encoder: Encoder | None,
        work: Work | None = None,
        stepsize: float = 0.0,
    ):
        self._gradient = problem.kernels().gradient
        self._packed = problem.packed(np.dtype(dtype))
        self._worker, self._key, self._dtype = worker, key, dtype
        self._buffers = worker_buffers(problem, dtype)
        self._encoder = encoder
        self._encode = type(encoder).kernel if encoder else None
        if self._encode is not None:  # one that cannot be compiled is refused before the run
            KernelPointer(self._encode, encoder_type(from_dtype(np.dtype(dtype))))
        self._parameters = encoder.numbers(encoder.parameters()) if encoder else None
        self._feedback = feedback_of(encoder)
        self._scratch = np.zeros(encoder.n_scratch(problem.dim) if encoder else 0, np.int64)
        self.encoder_state = EncoderState(n_remembered(encoder), problem.dim, dtype)
        """What the encoder remembers."""
        self._rule = rule_of(work)
        self._strays, self._stepsizes = strays_of(encoder), np.array([stepsize], dtype)
        n_local = n_local_blocks(work, self._strays > 0)
        self._local = np.empty((n_local or 2, problem.dim if n_local else 0, 1), dtype)

    def __call__(
        self, x: np.ndarray, draw: int, out: np.ndarray, work: int = 1, mark: RollbackMark | None = None
    ) -> bool:
        """Write what a job at `x` delivers into `out`, both of shape (dim, 1); False if it is not
        finite.

        What is not is never encoded: an encoder may hide what is wrong with it. Nor is a code
        delivered that overflowed, as that of numbers near the largest there are may. With a `mark`
        what the encoder remembers is first brought to where that says, and may be brought back.
        """
        if mark is not None:
            self.encoder_state.roll_back(mark)
        if work > 1 and self._local.shape[1] == 0:
            self._local = np.empty((2, *x.shape), self._dtype)
        if self._strays:
            stray(self._local[0], x, self._stepsizes, self._strays, self.encoder_state.blocks[0])
            x = self._local[0]
        add_up_gradients(
            self._gradient, self._packed, x, self._worker, draw, work, self._rule,
            self._key, out, (self._local, *self._buffers),
        )  # fmt: skip
        finite = bool(is_finite(out))
        if self._encode is not None and finite:
            before = self.encoder_state.blocks.copy() if mark is None else None
            if mark is not None and self.encoder_state.blocks.size:
                self.encoder_state.save_before(draw)
            encode_job(
                self._encode, self._parameters, self._feedback, out, self._worker, draw, self._key,
                self.encoder_state.blocks, self._scratch,
            )  # fmt: skip
            finite = bool(is_finite(out))
            if before is not None and not finite:  # else whoever gave the mark goes back to it
                self.encoder_state.blocks[:] = before
        return finite

    def pack_payload(self, gradient: np.ndarray) -> bytes:
        """Return the code of what was computed last."""
        assert self._encoder is not None
        return self._encoder.pack(gradient, self._scratch)

    def for_worker(self, worker: int) -> Computation:
        """Return that of a worker which never computes at the same time: they share their space."""
        other = copy(self)
        other._worker = worker
        n_blocks, dim, _ = self.encoder_state.blocks.shape
        other.encoder_state = EncoderState(n_blocks, dim, self._dtype)
        return other


def make_computation(context: RunContext, worker: int) -> Computation:
    """Return what a worker of a run computes."""
    return Computation(
        context.problem, context.dtype, context.key, worker, context.encoder, context.work,
        context.stepsize,
    )  # fmt: skip


def has_lost_encoder_state(context: RunContext, worker: int) -> bool:
    """Say whether a worker has forgotten what it did before a run was taken up again."""
    if not context.resumed:
        return False
    return context.memories is None or bool(np.isnan(context.memories[worker]).any())


def make_job_history(context: RunContext, fresh: bool) -> JobHistory | None:
    """Return the lineage of a worker that begins; None where nothing is remembered."""
    if n_remembered(context.encoder) == 0:
        return None
    return JobHistory(fresh)


def warm_up(context: RunContext) -> None:
    """Compute one gradient before the clock starts: kernels are compiled or loaded by it."""
    x, out = (np.zeros((context.problem.dim, 1), context.dtype) for _ in range(2))
    x[:, 0] = context.problem.x0
    n = context.problem.n_workers
    try_first_draws(lambda draw: make_computation(context, draw % n)(x, draw, out))


def try_first_draws(compute: Callable[[int], Any]) -> None:
    """Compute draw 0, or the next that can be: what fails on some rows only costs their jobs.

    Raises
    ------
    AsgradError
        That of draw 0, if all that are tried fail.
    """
    errors = []
    for draw in range(_TRIED):
        try:
            compute(draw)
            return
        except AsgradError as error:
            errors.append(error)
    raise errors[0]


def run_in_temporary_thread(act: Callable[[], None]) -> None:
    """Do something in a thread that ends with it, and takes along what a problem keeps for each.

    That of a network is a copy of all that is trained.
    """
    with ThreadPoolExecutor(1) as thread:
        thread.submit(act).result()


def run_pending_calls(to_do: queue.SimpleQueue[tuple[Callable, tuple]], seconds: float) -> None:
    """Do what other threads want done by this one; wait for the first so long."""
    with suppress(queue.Empty):
        act, arguments = to_do.get(timeout=seconds)
        while True:
            act(*arguments)
            act, arguments = to_do.get_nowait()


def worker_buffers(problem: Problem, dtype: str) -> tuple[np.ndarray, np.ndarray]:
    """Return the working space of one worker: floats, and the identity that kernels pick from."""
    n_floats, n_picks = problem.workspace(1)
    return np.empty(n_floats, dtype), np.arange(n_picks)
