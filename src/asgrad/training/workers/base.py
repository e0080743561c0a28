"""Interface between `train` and its worker backends, and the computation of a single job.

A backend (`Workers`) holds frozen options. Its `open` method starts the workers of one run and
returns a `Session`, which holds all mutable state. A session reports events in one of two ways: it
returns them from `wait`, or it passes them to `RunContext.deliver` from any thread. Worker threads
deliver their own gradients, so no thread has to be woken for an update. Ray results are collected
by the thread that called `train`.
"""

from __future__ import annotations

import math
import queue
import statistics
import threading
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from copy import copy
from dataclasses import dataclass, field, fields
from typing import TYPE_CHECKING, ClassVar, NamedTuple, Protocol, TypedDict

import numpy as np
from numba import from_dtype
from numpy.typing import ArrayLike

from asgrad._utils.limits import check_worker_count
from asgrad.encoders import Encoder
from asgrad.encoders.base import (
    compute_local_model,
    encoder_type,
    feedback_mode,
    get_local_drift,
    n_state_blocks,
)
from asgrad.encoders.error_feedback import encode_job
from asgrad.errors import (
    ArgumentTypeError,
    AsgradError,
    as_number,
    check_integer,
    check_positive,
    safe_ndim,
    short_repr,
)
from asgrad.kernels import KernelPointer
from asgrad.kernels.vectors import is_finite
from asgrad.problems.base import Problem
from asgrad.recipes import Parts
from asgrad.times.base import PayloadSize
from asgrad.trace import JobStatus, Tables
from asgrad.training.workers.encoder_state import EncoderState, JobHistory, RollbackMark
from asgrad.work import Work
from asgrad.work.base import add_up_gradients, local_step_parameters, n_local_blocks

if TYPE_CHECKING:
    from asgrad.training.result import TrainingResult

NOT_FINITE = "the gradient or its encoding contains NaN or infinity"
POLL_INTERVAL = 0.5
"""Maximum seconds that `Session.wait` blocks, so that timeouts are checked regularly."""
MAX_WAIT = 1e9
"""Upper limit in seconds on any wait or sleep. Operating systems reject waits of centuries."""
_SUSPEND_SECONDS = 5.0  # a longer gap between checks means the process was suspended
_MEDIAN_WINDOW = 31  # recent job durations in a worker's median
_MIN_JOBS = 5  # jobs required before the median is used
_MAX_RETRY_DELAY = 30.0  # seconds
_N_TRIAL_DRAWS = 4  # draws tried before a run starts; one must succeed


@dataclass(slots=True, eq=False)
class Job:
    """A job of a training run whose outcome is not final yet.

    The fields without a description match the columns of `Trace.jobs`, and `row` is the job's index
    there.
    """

    row: int
    worker: int
    read_step: int
    draw: int
    assign_time: float
    start_time: float = math.nan
    finish_time: float = math.nan
    """Time at which the gradient was sent, if sending takes time."""
    arrival_time: float = math.nan
    fate: JobStatus = JobStatus.IN_FLIGHT
    gradient: np.ndarray | None = None
    """The gradient, from its arrival until the first step that uses it."""
    slot: int = -1
    """Index of the job in the server's table of open jobs."""
    work: int = 1
    """Number of gradients that the job computes. A session may overwrite it before the arrival."""
    fresh: bool = False
    """True if the worker's encoder state was reset before this job."""
    delivered: bool = False
    """True once the server has accepted the gradient."""
    seconds: float = 0.0
    """If > 0, the worker trains this long, for at least one step, and `work` is only a forecast."""
    assigned_work: int = 0
    """The number of gradients that the server assigned, before the worker reported the real one."""
    samples: int = 0
    """Number of samples that the job used, if the session reports it; otherwise 0."""


class Arrival(NamedTuple):
    """The outcome of a job: its gradient, or the reason for its failure."""

    job: Job
    gradient: np.ndarray | None
    """Float array of shape (dim, 1), or None if the job failed."""
    failure: str = ""
    nonfinite: bool = False
    """True if the gradient contained NaN or infinity. This is not a worker failure."""
    offline: bool = False
    """True if the worker accepts no more jobs until it rejoins."""


def make_arrival(job: Job, result: np.ndarray | str) -> Arrival:
    """Return the arrival for `result`: a gradient, or the reason why it was rejected."""
    if isinstance(result, str):
        return failed_arrival(job, result)._replace(nonfinite=True)
    return Arrival(job, result)


def failed_arrival(job: Job, reason: str, offline: bool = False) -> Arrival:
    """Return the arrival of a job that failed for `reason`; its worker may also be `offline`."""
    return Arrival(job, None, format_failure(job.worker, job.draw, reason), offline=offline)


def format_failure(worker: int, draw: int, reason: str) -> str:
    """Return the message for a failure of a worker's gradient number `draw`."""
    return f"worker {worker}, draw {draw}: {reason}"


class Joined(NamedTuple):
    """Event: an offline worker accepts jobs again."""

    worker: int


class Left(NamedTuple):
    """Event: a worker goes offline. The session reports its lost jobs separately."""

    worker: int


class Stopwatch:
    """Wall-clock time of a run, excluding the time between a checkpoint and resuming from it.

    Parameters
    ----------
    elapsed : float
        Seconds that the run had already taken.
    """

    def __init__(self, elapsed: float):
        self._elapsed = elapsed
        self.start()

    def start(self) -> None:
        """Restart the clock at its initial `elapsed` value."""
        self._origin = time.perf_counter() - self._elapsed

    def __call__(self) -> float:
        """Return the elapsed seconds."""
        return time.perf_counter() - self._origin


class ServerModel(Protocol):
    """The server's model and step hooks, for a backend that sends every step to its workers."""

    n_steps: int
    in_place: bool
    before_step: Callable[[], None] | None
    on_step: Callable[[], None] | None

    @property
    def download_payload(self) -> np.ndarray:
        """The compressed model difference of the last step, valid until the next step."""

    def model(self, step: int) -> np.ndarray:
        """Return a view of x_step, of shape (dim, 1)."""


@dataclass(frozen=True)
class RunContext:
    """The settings and callbacks that a training run passes to its workers."""

    problem: Problem
    key: int
    """Key of the random stream that determines minibatches and noise."""
    dtype: str
    seed: int
    clock: Stopwatch
    """The clock of the run."""
    deliver: Callable[[Sequence[Arrival | Joined | Left]], bool]
    """Report events to the run, from any thread.

    The call may also process events from other threads, and may submit jobs before it returns. It
    returns True if events are still pending; call it again when idle, even with no events.
    """
    wake: threading.Event
    """Set to wake the thread that called `train`, because the run has ended or because no other
    thread will process the pending events.
    """
    until_time: float = math.inf
    """Time limit of the run in seconds."""
    interrupt: Callable[[], None] = lambda: None
    """Ask the run to stop, as Ctrl-C does. Thread-safe."""
    next_timer: Callable[[], float] = lambda: math.inf
    """Return the time at which the method's next timer fires."""
    saved_state: Mapping[str, object] | None = None
    """The value of `Session.state` in the checkpoint that is being resumed."""
    encoder: Encoder | None = None
    """The encoder that workers apply to their gradients, already fitted to the problem."""
    work: Work | None = None
    """The local update rule for jobs that compute several gradients."""
    resumed: bool = False
    """True if the run resumes from a checkpoint."""
    get_past_tables: Callable[[], Tables] | None = None
    """Return the trace tables up to that checkpoint. None for a new run."""
    encoder_states: np.ndarray | None = None
    """The value of `Session.encoder_states` in that checkpoint."""
    has_checkpoints: bool = False
    """True if the run writes checkpoints."""
    stepsize: float = 0.0
    """The stepsize γ, for workers that also update a local model."""
    updater: ServerModel | None = None
    """The server's model versions and steps, for sessions that publish every step."""
    payload_bytes: PayloadSize = Parts().code_bytes
    """Computes the size of an encoded gradient, which sets its transfer time on simulated links."""


class Workers(ABC):
    """Base class of worker backends. An instance holds only immutable options.

    All state of a run lives in the session that `open` returns, so one instance can serve many
    runs, even concurrently.
    """

    is_virtual: ClassVar[bool] = False
    """True if the session drives the run's clock and nothing runs in the background."""
    open_membership = False
    """True if workers may join at any time and take the lowest free index, up to `n_workers`.

    Indices that were never used do not appear in the trace.
    """
    expected_workers: int | None = None
    """If workers may join at any time, their expected number, from which defaults are derived."""
    reads_current_model = False
    """True if `Session.submit` has finished reading the model when it returns."""

    @property
    def times_label(self) -> str:
        """Label of the worker times in the trace header."""
        return f"measured:{type(self).__name__.lower()}"

    def clock(self, elapsed: float) -> Stopwatch:
        """Return the clock for a run that has already taken `elapsed` seconds."""
        return Stopwatch(elapsed)

    @abstractmethod
    def open(self, context: RunContext) -> Session:
        """Start the workers of the run described by `context` and return their session."""


class TraceFields(TypedDict, total=False):
    """The fields of the trace header that a session can supply."""

    names: list[str]
    quantity: str
    gradients: str
    nodes: list[list[int | str | float]]


class Session(ABC):
    """The running workers of one training run. Only the run calls `submit`, `wait` and `close`."""

    sends: bool = False
    """True if sending a gradient takes time. Each job then records its `finish_time`."""

    rescue: Callable[[TrainingResult], None] | None = None
    """Optional callback that receives the partial result before `train` raises an error."""

    setup_failures: Sequence[str] = ()
    """Reasons why workers could not start. They are added to the failures of the result."""

    @abstractmethod
    def submit(self, job: Job, x: np.ndarray) -> bool:
        """Queue `job` at the model `x` of shape (dim, 1). Return False if its worker is offline."""

    @abstractmethod
    def wait(self, until: float) -> Sequence[Arrival | Joined | Left]:
        """Block until there are events that were not passed to `deliver`; return them in order.

        The result may be empty once the run's clock reaches `until`, the run ends, or
        `POLL_INTERVAL` has passed. The run then checks whether anything else is due.
        """

    def may_join(self) -> bool:
        """Return True if an offline worker may still join."""
        return False

    def is_offline(self, worker: int) -> bool:
        """Return True if `worker` is offline when the run resumes from a checkpoint.

        If workers may join at any time, this is also asked when a new run starts.
        """
        return False

    def state(self) -> Mapping[str, object] | None:
        """Return the workers' state to store in a checkpoint, as JSON-serializable values."""
        return None

    def encoder_states(self) -> ArrayLike | None:
        """Return the encoder states for a checkpoint, of shape (n_workers, n_blocks, dim, 1).

        The values must not change afterwards. A worker whose entries are NaN resumes with a reset
        encoder. None means that all workers do, or that the encoder is stateless.
        """
        return None

    def trace_fields(self) -> TraceFields:
        """Return the trace header fields that this backend supplies. Called after `close`."""
        return {}

    @abstractmethod
    def close(self) -> None:
        """Stop the workers."""


@dataclass(frozen=True)
class FailurePolicy:
    """Validated options on worker count, job timeouts and restarts.

    `caller` is the backend's name in error messages. See `Threads` for the other fields.
    """

    caller: str
    n_workers: int | None
    timeout_factor: float
    min_timeout: float
    first_deadline: float
    restarts: int

    @classmethod
    def from_options(cls, options: Workers) -> FailurePolicy:
        """Return the validated timeout and restart options of the backend `options`."""
        names = [option.name for option in fields(cls)[1:]]
        return cls(type(options).__name__, *(getattr(options, name) for name in names))

    def __post_init__(self) -> None:
        if self.n_workers is not None:
            check_worker_count(self.caller, self.n_workers)
        for name in ("timeout_factor", "min_timeout", "first_deadline"):
            check_positive(self.caller, name, getattr(self, name))
        check_integer(self.caller, "restarts", self.restarts, minimum=0)

    def check_workers(self, actual: int) -> None:
        """Raise an error if the problem's number of workers, `actual`, is not `n_workers`."""
        check_n_workers(self.caller, self.n_workers, actual)


@dataclass
class WorkerHealth:
    """The recent job durations and the failure count of one worker."""

    policy: FailurePolicy
    durations: deque[float] = field(default_factory=lambda: deque(maxlen=_MEDIAN_WINDOW))
    failures: int = 0
    """Number of consecutive failures. Decentralized training counts all failures."""
    n_abandoned: int = 0
    """Number of hung threads. Each one holds memory, so it counts as a failure permanently."""
    n_timeouts: int = 0
    """Number of consecutive timeouts."""
    extended_timeout: float = 0.0
    """Lower limit on the timeout after a job has missed it, in seconds."""
    _n_since_timeout: int = 0

    @property
    def timeout(self) -> float:
        """Seconds after which a job of this worker is abandoned."""
        if len(self.durations) < _MIN_JOBS:
            return max(self.policy.first_deadline, self.extended_timeout)
        relative = self.policy.timeout_factor * statistics.median(self.durations)
        return max(self.policy.min_timeout, relative, self.extended_timeout)

    @property
    def is_unresponsive(self) -> bool:
        """True after more than `restarts` consecutive timeouts."""
        return self.n_timeouts > self.policy.restarts

    @property
    def backoff(self) -> float:
        """Factor on waits for this worker: 1 if it responds, else doubling with each timeout."""
        return 2.0 ** min(max(self.n_timeouts - self.policy.restarts, 0), 30)

    @property
    def retry_delay(self) -> float:
        """Seconds to wait before restarting the worker after a timeout."""
        return min(self.backoff / 2, _MAX_RETRY_DELAY) if self.is_unresponsive else 0.0

    def record_timeout(self, missed: float = 0.0) -> None:
        """Count a timeout, and allow the next jobs twice the `missed` seconds."""
        self.n_timeouts += 1
        self.extended_timeout, self._n_since_timeout = max(self.extended_timeout, 2 * missed), 0

    def record_duration(self, seconds: float) -> None:
        """Record a finished job's duration.

        A timeout that was extended after a miss lasts until the median duration has adapted.
        """
        self.durations.append(seconds)
        self._n_since_timeout += 1
        if self._n_since_timeout == _MEDIAN_WINDOW:
            self.extended_timeout = 0.0

    def record_failure(self) -> bool:
        """Count a failure. Return True if the worker has used up its restarts."""
        self.failures += 1
        return self.failures > self.policy.restarts


_PAUSES: deque[list[float]] = deque(maxlen=1000)
"""Start and end of recent periods in which workers were paused, in `time.monotonic` seconds."""


@contextmanager
def suspend_timeouts(pause: AbstractContextManager[object] | None) -> Iterator[None]:
    """Enter `pause`, a context that blocks workers, and exclude its duration from job timeouts."""
    with ExitStack() as stack:
        if pause is not None:
            stack.enter_context(pause)
            span = [time.monotonic(), math.inf]
            _PAUSES.append(span)
            stack.callback(lambda: span.__setitem__(1, time.monotonic()))
        yield


class TimeoutClock:
    """Measures job durations for timeouts, excluding time in which the process was suspended.

    A process suspended by Ctrl-Z or system sleep cannot receive results, and its workers may be
    suspended too. That time does not count against a job, and neither does time spent in
    `suspend_timeouts`.

    Parameters
    ----------
    clock : callable
        Returns the run's time in seconds.
    """

    def __init__(self, clock: Callable[[], float]):
        self._clock, self._last_check, self._resumed_at = clock, math.inf, -math.inf

    def check_suspension(self) -> None:
        """Detect whether the process was suspended. Call this about every `POLL_INTERVAL`."""
        now = self._clock()
        if now - self._last_check > _SUSPEND_SECONDS:
            self._resumed_at = now
        self._last_check = now

    def elapsed_since(self, started: float) -> float:
        """Return the seconds since `started` or the last suspension, whichever is later."""
        passed, now = self._clock() - max(started, self._resumed_at), time.monotonic()
        spans = (min(end, now) - max(begin, now - passed) for begin, end in _PAUSES.copy())
        return passed - sum(span for span in spans if span > 0)


def check_n_workers(
    caller: str, n_workers: int | None, actual: int, name: str = "n_workers"
) -> None:
    """Raise an error if `n_workers`, the option called `name`, is set and differs from `actual`."""
    if n_workers not in (None, actual):
        raise AsgradError(
            f"{caller}: {name} must match the problem's {actual} workers, got {n_workers}. Omit "
            f"{name} or change the problem."
        )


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


class Computation:
    """The data, scratch buffers and encoder state with which one worker computes its jobs.

    Parameters
    ----------
    problem : Problem
        The problem whose gradients are computed.
    dtype : str
        Floating-point type of models and gradients.
    key : int
        Key of the random stream that determines minibatches and noise.
    worker : int
        Index of the worker.
    encoder : Encoder or None
        Applied to the result of each job.
    work : Work, optional
        Local update rule for jobs that compute several gradients.
    stepsize : float
        The stepsize γ, for encoders with local drift.
    """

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
        if self._encode is not None:  # report compilation errors before the run starts
            KernelPointer(self._encode, encoder_type(from_dtype(np.dtype(dtype))))
        self._parameters = encoder.numbers(encoder.parameters()) if encoder else None
        self._feedback = feedback_mode(encoder)
        self._scratch = np.zeros(encoder.n_scratch(problem.dim) if encoder else 0, np.int64)
        self.encoder_state = EncoderState(n_state_blocks(encoder), problem.dim, dtype)
        """The encoder's state for this worker."""
        self._rule = local_step_parameters(work)
        self._drift, self._stepsizes = get_local_drift(encoder), np.array([stepsize], dtype)
        n_local = n_local_blocks(work, self._drift > 0)
        self._local = np.empty((n_local or 2, problem.dim if n_local else 0, 1), dtype)

    def __call__(
        self,
        x: np.ndarray,
        draw: int,
        out: np.ndarray,
        work: int = 1,
        mark: RollbackMark | None = None,
    ) -> bool:
        """Write a job's gradient at `x` to `out`, both of shape (dim, 1). Return True if finite.

        The job consists of `work` gradients, and `draw` selects its minibatches. A non-finite
        gradient is never encoded, because encoding could hide the problem. An encoding that
        overflows, as it can for values near the largest float, also counts as non-finite. With a
        `mark`, the encoder state is first rolled back to it, and this job can be undone later.
        """
        if mark is not None:
            self.encoder_state.roll_back(mark)
        if work > 1 and self._local.shape[1] == 0:
            self._local = np.empty((2, *x.shape), self._dtype)
        if self._drift:
            compute_local_model(
                self._local[0], x, self._stepsizes, self._drift, self.encoder_state.blocks[0]
            )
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
            if before is not None and not finite:  # with a mark, the caller rolls back
                self.encoder_state.blocks[:] = before
        return finite

    def pack_payload(self, gradient: np.ndarray) -> bytes:
        """Return the compressed payload of `gradient`, which must be the most recent result."""
        assert self._encoder is not None
        return self._encoder.pack(gradient, self._scratch)

    def for_worker(self, worker: int) -> Computation:
        """Return a computation for `worker` that shares these buffers; never run both at once."""
        computation = copy(self)
        computation._worker = worker
        n_blocks, dim, _ = self.encoder_state.blocks.shape
        computation.encoder_state = EncoderState(n_blocks, dim, self._dtype)
        return computation


def make_computation(context: RunContext, worker: int) -> Computation:
    """Return the computation of `worker` in the run described by `context`."""
    return Computation(
        context.problem, context.dtype, context.key, worker, context.encoder, context.work,
        context.stepsize,
    )  # fmt: skip


def has_lost_encoder_state(context: RunContext, worker: int) -> bool:
    """Return True if the run is resumed and the checkpoint lacks the worker's encoder state."""
    if not context.resumed:
        return False
    return context.encoder_states is None or bool(np.isnan(context.encoder_states[worker]).any())


def make_job_history(context: RunContext, fresh: bool) -> JobHistory | None:
    """Return a tracker of the jobs that may have to be undone, or None for a stateless encoder.

    `fresh` is True if the worker has lost its encoder state.
    """
    if n_state_blocks(context.encoder) == 0:
        return None
    return JobHistory(fresh)


def warm_up(context: RunContext) -> None:
    """Compute one gradient before the clock starts, so that kernels are compiled or loaded."""
    x, out = (np.zeros((context.problem.dim, 1), context.dtype) for _ in range(2))
    x[:, 0] = context.problem.x0
    n = context.problem.n_workers
    try_first_draws(lambda draw: make_computation(context, draw % n)(x, draw, out))


def try_first_draws(compute: Callable[[int], object]) -> None:
    """Call `compute` with the minibatch indices 0, 1, ... until one call succeeds.

    A few bad samples should fail only their own jobs, not the start of the run.

    Raises
    ------
    AsgradError
        The error of the first call, if all `_N_TRIAL_DRAWS` calls fail.
    """
    errors = []
    for draw in range(_N_TRIAL_DRAWS):
        try:
            compute(draw)
            return
        except AsgradError as error:
            errors.append(error)
    raise errors[0]


def run_in_temporary_thread(function: Callable[[], None]) -> None:
    """Call `function` in a short-lived thread, so that the problem's thread-local data is freed.

    For a neural network, that data is a copy of all trainable parameters.
    """
    with ThreadPoolExecutor(1) as thread:
        thread.submit(function).result()


def run_pending_calls(calls: queue.SimpleQueue[tuple[Callable, tuple]], seconds: float) -> None:
    """Run all calls that other threads have queued, waiting up to `seconds` for the first."""
    with suppress(queue.Empty):
        function, arguments = calls.get(timeout=seconds)
        while True:
            function(*arguments)
            function, arguments = calls.get_nowait()


def worker_buffers(problem: Problem, dtype: str) -> tuple[np.ndarray, np.ndarray]:
    """Return one worker's scratch buffers: floats, and the index array that kernels sample from."""
    n_floats, n_picks = problem.workspace(1)
    return np.empty(n_floats, dtype), np.arange(n_picks)
