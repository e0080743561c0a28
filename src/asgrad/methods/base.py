"""What a method is: the server's decisions, written once, for simulated and live runs."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import FrozenInstanceError
from types import MappingProxyType
from typing import Any, ClassVar, NamedTuple

import numpy as np
from numba import types

from asgrad._compat.names import deprecated_names
from asgrad._utils.registry import label
from asgrad._utils.system import check_memory
from asgrad.errors import (
    AsgradError,
    ArgumentTypeError,
    as_number,
    check_integer,
    check_parameters,
    safe_ndim,
    short_repr,
)
from asgrad.kernels.random import Purpose, generator, stream_key
from asgrad.methods import decisions
from asgrad.methods.validation import check_rule_bounds
from asgrad.theorems import HasTheorems

__all__ = [
    "AnyMethod",
    "CompiledMethod",
    "Method",
    "MethodInit",
    "RULE",
    "Server",
    "check_at_most",
    "check_jobs",
    "init_method",
]

# What a method in plain Python is called with.
_WRITTEN = {
    "start": ("server",),
    "arrive": ("server", "worker", "read_step"),
    "alarm": ("server", "alarm"),
    "n_entries": ("n_workers",),
    "n_alarms": ("n_workers",),
}

RULE = types.void(types.int64[::1], types.int64, types.int64, types.int64, types.float64[:, ::1])
"""rule(state, worker, read_step, step, out): `worker`'s job, which read x_{read_step}, has arrived
after `step` steps; the rule changes `state` and writes its decisions into `out`."""


class MethodInit(NamedTuple):
    """What a method begins a run with."""

    state: np.ndarray
    """int64, all that the method remembers; the run owns it and may save it."""
    workers: np.ndarray
    """int64, the workers of the first jobs, all at x_0, in the order of assignment."""
    rule: Callable
    """The decision at an arrival, see `RULE`; compiled, or a Python function."""
    n_entries: int
    """How many entries the server's table of held gradients has."""
    says_work: bool = False
    """Whether the rule says of how many gradients jobs are made."""
    work: int = 0
    """Of how many gradients the first jobs are made; 0: of as many as the recipe says."""
    alarms: np.ndarray = np.empty(0)
    """float64, one an alarm: when it goes off first, in seconds; infinity: not before it is set."""
    keeps_ages: bool = False
    """Whether the state ends with `ages.new_ages`, which whoever plays the method then keeps."""
    takes_turns: bool = False
    """Whether a worker that is assigned a job lines up for one, and the job goes to the first in
    line, as is one that is lost. At first all stand there in their order; who is away does not."""
    keeps_absent: bool = False
    """Whether the state ends with a number for each worker, instead of ages, which whoever plays
    the method keeps: 1 while it is away, else 0."""

    def decision_table(self, n_workers: int) -> np.ndarray:
        """Return an empty table large enough for the decisions of any one arrival."""
        return np.zeros((4 * n_workers + 4 * self.workers.size + 16, 3))


class AnyMethod(HasTheorems, ABC):
    """The server's decisions, compiled (`CompiledMethod`) or in plain Python (`Method`)."""

    name: ClassVar[str] = ""
    """The method's name on the command line and in figures."""
    reference: ClassVar[str] = ""
    """Where the method is from, with its arXiv number."""
    refuses: ClassVar[Mapping[str, str]] = MappingProxyType({})
    """Which kinds of parts, or parts by name, a recipe of this method cannot have, and why."""
    any_worker: ClassVar[bool] = False
    """Whether a job whose worker is gone may be given to any other worker."""

    @abstractmethod
    def begin(self, n_workers: int, seed: int) -> MethodInit:
        """Return the opening of a run; every random choice of the method follows from `seed`."""

    def defaults(self, n_workers: int) -> str:
        """Return what the parameters that were left open come to, empty where none was."""
        return ""

    @property
    def label(self) -> str:
        """The method with its parameters, as the command line takes it."""
        return label(self)


def init_method(method: AnyMethod, n_workers: int, seed: int) -> MethodInit:
    """Begin a run with a method, which may be of one's own.

    Raises
    ------
    AsgradError
        If what it returns is no opening.
    """
    owner, opening = type(method).__name__, method.begin(n_workers, seed)
    if not isinstance(opening, MethodInit):
        raise ArgumentTypeError(f"{owner}: begin() must return an Opening, got {short_repr(opening)}.")
    if not callable(opening.rule):
        raise ArgumentTypeError(f"{owner}: the opening's rule must be a function, got {opening.rule!r}.")
    check_integer(owner, "the opening's n_entries", opening.n_entries, minimum=0)
    check_integer(owner, "the opening's work", opening.work, minimum=0, maximum=decisions.MAX_WORK)
    opening = opening._replace(
        state=_row(owner, "state", opening.state, np.int64),
        workers=_row(owner, "workers", opening.workers, np.int64),
        alarms=_row(owner, "alarms", opening.alarms, np.float64),
    )
    if opening.keeps_ages and opening.state.size < 4 * n_workers + 2:
        raise AsgradError(
            f"{owner}: with keeps_ages the opening's state must end with new_ages({n_workers}), "
            f"{4 * n_workers + 2} numbers, got {opening.state.size} in all."
        )
    if opening.keeps_absent and (opening.keeps_ages or opening.state.size < n_workers):
        raise AsgradError(
            f"{owner}: with keeps_absent the opening's state must end with {n_workers} zeros, and "
            f"no ages, got {opening.state.size} numbers in all."
        )
    for worker in opening.workers[(opening.workers < 0) | (opening.workers >= n_workers)]:
        raise AsgradError(
            f"{owner}: the opening's workers must be in [0, {n_workers - 1}], got {worker}."
        )
    for moment in opening.alarms[~(opening.alarms >= 0)]:
        raise AsgradError(f"{owner}: the opening's alarms must be >= 0, got {moment:g}.")
    check_rule_bounds(owner, opening, n_workers)
    return opening


def _row(owner: str, name: str, found: Any, kind: type) -> np.ndarray:
    """Return one of an opening's arrays, as compiled code reads it."""
    kinds = "iub" if kind is np.int64 else "iubf"
    array = np.asarray(found) if safe_ndim(found) == 1 else np.empty((0, 0))
    if array.ndim != 1 or (array.size and array.dtype.kind not in kinds):
        what = "integers" if kind is np.int64 else "numbers"
        raise ArgumentTypeError(
            f"{owner}: the opening's {name} must be {what} in a row, got {short_repr(found)}."
        )
    return np.ascontiguousarray(array, kind)


class CompiledMethod(AnyMethod):
    """A method whose rule runs compiled inside the simulator's event loop.

    A subclass is a frozen dataclass of its parameters and gives `begin`.
    """


class Method(AnyMethod):
    """The server's decisions. Subclass it to write a method of your own in plain Python.

    A method knows no clock, no network and no gradient: `start` names the first jobs, `arrive` says
    what becomes of a gradient and who computes what next. One object can serve many runs: each
    begins with its attributes as they were before the last one, but for those set since. Lists and
    whatever else a run changes in place are set up in `start`.
    """

    @abstractmethod
    def start(self, server: Server) -> None:
        """Assign the first jobs."""

    @abstractmethod
    def arrive(self, server: Server, worker: int, read_step: int) -> None:
        """Decide on the gradient that `worker` computed at x_{read_step}.

        Call exactly one of server.apply, server.hold and server.drop, and whatever else the method
        says: server.take_step, server.assign, server.cancel, server.restart.
        """

    def alarm(self, server: Server, alarm: int) -> None:
        """Decide when an alarm goes off that `server.set_alarm` has set; no gradient is there."""

    def n_alarms(self, n_workers: int) -> int:
        """Return how many alarms the method sets (0 for most)."""
        return 0

    def n_entries(self, n_workers: int) -> int:
        """Return how many table entries the method holds gradients in (0 for most)."""
        return 0

    def begin(self, n_workers: int, seed: int) -> MethodInit:
        """Return the opening of a run; every random choice of the method follows from `seed`."""
        for name, given in _WRITTEN.items():
            check_parameters(type(self).__name__, name, getattr(self, name), *given)
        server = Server(self, n_workers, seed)
        workers, alarms = server.first_jobs()
        return MethodInit(
            np.zeros(1, np.int64),
            np.array(workers, np.int64),
            server.rule,
            server.n_entries,
            says_work=True,
            alarms=alarms,
        )


def _begin_anew(method: Method) -> dict[str, Any]:
    """Put back the attributes that the run before has set, but for those that were set since.

    Return the dictionary in which the coming run notes what they are. What they refer to is never
    copied: others may have it too, such as a callback that tells the method of evaluations.
    """
    own = vars(method)
    before, left = own.pop("_last_run", ({}, {}))
    for name in [name for name, value in left.items() if own.get(name) is value]:
        own.pop(name, None)
        if name in before:
            own[name] = before[name]
    own["_last_run"] = dict(own), (left := {})
    return left


class Server:
    """The server as a method written in Python sees it: a place to say decisions.

    Attributes
    ----------
    n_workers : int
    step : int
        Steps taken so far; x_step is the current model.
    now : float
        When the gradient arrived, in seconds since the run began.
    job_time : float
        How long its job took, in seconds, from its start to its arrival.
    rng : numpy.random.Generator
        For the method's random choices; fixed by the run's seed, and new in every run.
    """

    def __init__(self, method: Method, n_workers: int, seed: int):
        self._left = _begin_anew(method)
        self._method = method
        self._name = type(method).__name__
        self.n_workers = n_workers
        self.n_entries = self._count("n_entries")
        self.n_alarms = self._count("n_alarms")
        self.step = 0
        self.now = self.job_time = 0.0
        self.rng = generator(stream_key(seed, Purpose.METHOD))
        self._said: list[tuple[int, int, float]] = []

    def apply(self, weight: float = 1.0) -> None:
        """Let the arrived gradient enter the direction of the next step with this weight."""
        self._said.append((decisions.APPLY, 0, self._weight(weight)))

    def drop(self) -> None:
        """Throw the arrived gradient away."""
        self._said.append((decisions.DROP, 0, 0.0))

    def hold(self, entry: int) -> None:
        """Add the arrived gradient to a table entry, where it stays until `clear`."""
        self._said.append((decisions.HOLD, self._entry(entry), 0.0))

    def take_step(self) -> None:
        """Take a step; from here on, jobs are assigned at the new model."""
        self._said.append((decisions.STEP, 0, 0.0))
        self.step += 1

    def assign(self, worker: int, work: int | None = None) -> None:
        """Give `worker` a job at the current model; a busy worker queues it.

        The job is made of `work` gradients, by default of as many as the recipe says.
        """
        self._said.append((decisions.ASSIGN, self._worker(worker), self._work(work)))

    def restart(self, worker: int, work: int | None = None) -> None:
        """Call off the unfinished jobs of `worker`, and give it one at the current model."""
        self._said.append((decisions.RESTART, self._worker(worker), self._work(work)))

    def cancel(self, worker: int) -> None:
        """Call off the unfinished jobs of `worker`."""
        self._said.append((decisions.CANCEL, self._worker(worker), 0.0))

    def weigh(self, entry: int, weight: float) -> None:
        """Let the sum in `entry` enter every later direction with this weight."""
        self._said.append((decisions.WEIGH, self._entry(entry), self._weight(weight)))

    def clear(self, entry: int) -> None:
        """Empty `entry`."""
        self._said.append((decisions.CLEAR, self._entry(entry), 0.0))

    def set_alarm(self, alarm: int, seconds: float) -> None:
        """Have the method's `alarm` called after so many seconds; infinity takes it back.

        What arrives at that very moment comes first. A second call for the same alarm sets it anew.
        """
        if self.n_alarms == 0:
            raise AsgradError(f"{self._name}: to set alarms, let n_alarms() return > 0.")
        number = check_integer(self._name, "alarm", alarm, minimum=0, maximum=self.n_alarms - 1)
        after = as_number(self._name, "an alarm's seconds", seconds)
        if not after >= 0:
            raise AsgradError(f"{self._name}: an alarm's seconds must be >= 0, got {after:g}.")
        self._said.append((decisions.ALARM, number, after))

    def first_jobs(self) -> tuple[list[int], np.ndarray]:
        """Run the method's `start`; return the workers it named, and when alarms go off first."""
        try:
            self._method.start(self)
        except FrozenInstanceError as error:
            raise self._frozen(error) from error
        self._left.update(vars(self._method))
        allowed = (decisions.ASSIGN, decisions.ALARM)
        if any(code not in allowed for code, _, _ in self._said):
            raise AsgradError(f"{self._name}: start() may only assign jobs and set alarms.")
        workers, alarms = [], np.full(self.n_alarms, np.inf)
        for code, target, number in self._said:
            if code == decisions.ALARM:
                alarms[target] = number
                continue
            if number:
                raise AsgradError(
                    f"{self._name}: the work of the first jobs is the recipe's; start() may not "
                    f"say it, got {number:g}."
                )
            workers.append(target)
        return workers, alarms

    def rule(
        self, state: np.ndarray, worker: int, read_step: int, step: int, out: np.ndarray
    ) -> None:
        """Put an arrival to the method and write down what it says, as `RULE` asks."""
        self.step = int(step)
        self.now, self.job_time = float(out[0, 1]), float(out[0, 2])
        self._said = []
        try:
            if worker < 0:
                self._method.alarm(self, -1 - int(worker))
            else:
                self._method.arrive(self, int(worker), int(read_step))
        except FrozenInstanceError as error:
            raise self._frozen(error) from error
        self._left.update(vars(self._method))
        verdicts = sum(
            code in (decisions.APPLY, decisions.HOLD, decisions.DROP) for code, _, _ in self._said
        )
        if worker < 0 and verdicts:
            raise AsgradError(
                f"{self._name}: alarm() has no gradient to apply, hold or drop, but did so."
            )
        if worker >= 0 and verdicts != 1:
            raise AsgradError(
                f"{self._name}: arrive() must call exactly one of server.apply, server.hold and "
                f"server.drop, it called {verdicts}."
            )
        if len(self._said) >= out.shape[0]:
            raise AsgradError(
                f"{self._name}: at most {out.shape[0] - 1} decisions fit one arrival, "
                f"got {len(self._said)}."
            )
        out[0, 0] = len(self._said)
        if self._said:  # at an alarm it may have nothing to say
            out[1 : len(self._said) + 1] = self._said

    def _frozen(self, error: Exception) -> AsgradError:
        """Return the error for a method that cannot remember anything."""
        return AsgradError(
            f"{self._name}: a method that sets attributes must not be frozen: {error}; write "
            "@dataclass without frozen=True."
        )

    def _count(self, name: str) -> int:
        """Return how many entries or alarms the method has."""
        return check_integer(
            self._name, name, getattr(self._method, name)(self.n_workers), minimum=0
        )

    def _weight(self, weight: Any) -> float:
        """Check a weight."""
        number = as_number(self._name, "weight", weight)
        if not np.isfinite(number):
            raise AsgradError(f"{self._name}: a weight must be finite, got {number}.")
        return number

    def _worker(self, worker: Any) -> int:
        """Check a worker's index."""
        return check_integer(self._name, "worker", worker, minimum=0, maximum=self.n_workers - 1)

    def _work(self, work: Any) -> float:
        """Check how many gradients a job is to be made of; 0 leaves it to the recipe."""
        if work is None:
            return 0.0
        return float(
            check_integer(self._name, "work", work, minimum=1, maximum=decisions.MAX_WORK)
        )

    def _entry(self, entry: Any) -> int:
        """Check an entry's index."""
        if self.n_entries == 0:
            raise AsgradError(f"{self._name}: to hold gradients, let n_entries() return > 0.")
        return check_integer(self._name, "entry", entry, minimum=0, maximum=self.n_entries - 1)


def check_at_most(owner: str, name: str, value: int, limit: int, what: str) -> int:
    """Return `value` if it is at most `limit`, which is a fact of the run, else raise."""
    if not value <= limit:
        raise AsgradError(f"{owner}: {name} must be at most {limit} ({what}), got {value}.")
    return value


def check_jobs(owner: str, name: str, count: int) -> None:
    """Refuse more first jobs than there is memory for, some 100 bytes each."""
    check_memory(owner, f"{count} first jobs", 100.0 * count, f"take a smaller {name}")


__getattr__ = deprecated_names(__name__)
