# mypy: allow-untyped-defs
"""Threads that share one model, in virtual time: Hogwild!, locks and Leashed-SGD.

Each thread has its own processor, and repeats: compute, write, read. A read or write takes the
seconds of `ag.times.Memory`, and takes effect on the whole model when it ends. Until then, the
gradient waits in the thread's entry of the gradient table, and the thread waits for its timer.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from asgrad.errors import AsgradError, check_integer
from asgrad.kernels import compiled, inlined
from asgrad.methods.base import RULE, CompiledMethod, MethodInit, has_hooks
from asgrad.methods.decisions import assign, clear, hold, moment, set_alarm, take_step, weigh
from asgrad.methods.float_state import get_float, set_float
from asgrad.methods.theorems import Theorem, smooth

# State: four floats and three flags. Then, per thread, the step at which its attempt to write
# began, and its attempts so far.
_READ, _WRITE, _LOCK_FREE, _MAX_RETRIES, _LOCKS_READS, _LOCKS_WRITES, _SWAPS, _THREADS = range(8)


@inlined
def _access(state, out, thread, seconds, locks):
    """Set the thread's timer to the end of a read or write, which may first wait for the lock."""
    if locks:
        seconds += max(0.0, get_float(state, _LOCK_FREE) - moment(out))
        set_float(state, _LOCK_FREE, moment(out) + seconds)
    set_alarm(out, thread, seconds)


@inlined
def _attempt_write(state, out, thread, step):
    """Begin an attempt to write the thread's gradient to x_step."""
    state[_THREADS + 2 * thread] = step
    state[_THREADS + 2 * thread + 1] += 1
    _access(state, out, thread, get_float(state, _WRITE), state[_LOCKS_WRITES])


@compiled(RULE)
def _rule(state, worker, read_step, step, out):
    """Move a thread on when its computation, its write or its read has ended."""
    if worker >= 0:
        hold(out, worker)
        _attempt_write(state, out, worker, step)
        return
    thread = -1 - worker
    attempts = state[_THREADS + 2 * thread + 1]
    if attempts == 0:  # the read has ended
        assign(out, thread)
        return
    if state[_SWAPS] == 0 or state[_THREADS + 2 * thread] == step:
        weigh(out, thread, 1.0)
        take_step(out)
    elif attempts <= get_float(state, _MAX_RETRIES):
        _attempt_write(state, out, thread, step)
        return
    clear(out, thread)
    state[_THREADS + 2 * thread + 1] = 0
    if state[_SWAPS]:  # the published model is read in place
        assign(out, thread)
    else:
        _access(state, out, thread, get_float(state, _READ), state[_LOCKS_READS])


class MemoryMethod(CompiledMethod):
    """Base class of the simulated shared-memory schemes."""

    _locks_reads: ClassVar[bool] = False
    _locks_writes: ClassVar[bool] = False
    theorems: ClassVar[tuple[Theorem, ...]] = (
        smooth("σ**2", delay="τ_max", overlap="min(τ_max, τ_C)"),
    )

    def begin(self, n_workers: int, seed: int) -> MethodInit:
        """Return the initial state: one job per thread at x_0."""
        state = np.zeros(_THREADS + 2 * n_workers, np.int64)
        state[_LOCKS_READS] = self._locks_reads
        state[_LOCKS_WRITES] = self._locks_writes
        if isinstance(self, Leashed):
            state[_SWAPS] = True
            limit = self.max_retries
            state.view(np.float64)[_MAX_RETRIES] = math.inf if limit is None else limit
        alarms = np.full(n_workers, math.inf)
        return MethodInit(state, np.arange(n_workers), _rule, n_workers, alarms=alarms)


def set_access_times(
    method: MemoryMethod, init: MethodInit, read: float, write: float
) -> MethodInit:
    """Return `init`, the initial state of `method`, with the seconds of a `read` and a `write`.

    The trace's retries and ends of writes follow from the built-in rule, so a subclass is rejected
    as soon as it departs from that rule.
    """
    message = (
        f"{type(method).__name__}: a subclass of a shared-memory scheme may only observe it, so "
        "it must keep begin, and its hooks must leave every decision to super(). To weigh or drop "
        "stale gradients, add a stepsize rule to the recipe; for another protocol, use ag.Method."
    )
    starts_alike = init.workers.size == init.alarms.size and np.isinf(init.alarms).all()
    if type(method).begin is not MemoryMethod.begin or not starts_alike:
        raise AsgradError(message)
    init.state.view(np.float64)[[_READ, _WRITE]] = read, write
    if not has_hooks(method):
        return init

    def checked_rule(
        state: np.ndarray, worker: int, read_step: int, step: int, out: np.ndarray
    ) -> None:
        expected = out.copy()
        _rule(state.copy(), worker, read_step, step, expected)
        init.rule(state, worker, read_step, step, out)
        if not np.array_equal(out, expected, equal_nan=True):
            raise AsgradError(message)

    return init._replace(rule=checked_rule)


@dataclass(frozen=True)
class Hogwild(MemoryMethod):
    """Hogwild!: threads read and write a shared model without waiting.

    Examples
    --------
    A gradient takes 10 s, and a read or write takes 1 s. Both threads write at the same time.

    >>> import asgrad as ag
    >>> method = ag.methods.Hogwild()  # or "hogwild"
    >>> trace = ag.simulate(method, "fixed:scale=10+memory:write=1", n_workers=2, steps=4)
    >>> trace.step_times.tolist()
    [11.0, 11.0, 23.0, 23.0]

    References
    ----------
    Niu, Recht, Ré, Wright, arXiv 1106.5730. Deviations: in a simulation, no read is torn and no
    write is lost.
    """

    name: ClassVar[str] = "hogwild"
    reference: ClassVar[str] = "Hogwild!, arXiv 1106.5730"


@dataclass(frozen=True)
class ASSM(MemoryMethod):
    """ASSM: writes take one lock in the order of their requests; reads do not.

    Examples
    --------
    A gradient takes 10 s, and a read or write takes 1 s. The second thread's first write waits 1 s
    for the lock.

    >>> import asgrad as ag
    >>> method = ag.methods.ASSM()  # or "assm"
    >>> trace = ag.simulate(method, "fixed:scale=10+memory:write=1", n_workers=2, steps=4)
    >>> trace.step_times.tolist()
    [11.0, 12.0, 23.0, 24.0]

    References
    ----------
    Kungurtsev, Egan, Chatterjee, Alistarh, arXiv 1905.11845. Deviations: in a simulation, no read
    is torn.
    """

    name: ClassVar[str] = "assm"
    reference: ClassVar[str] = "arXiv 1905.11845"
    _locks_writes: ClassVar[bool] = True


@dataclass(frozen=True)
class Locked(MemoryMethod):
    """Lock-based SGD: reads and writes take one lock in the order of requests.

    Examples
    --------
    A gradient takes 10 s, and a read or write takes 1 s. The two writes end at 11 s and 12 s, and
    the reads that wait behind them at 13 s and 14 s.

    >>> import asgrad as ag
    >>> method = ag.methods.Locked()  # or "locked"
    >>> trace = ag.simulate(method, "fixed:scale=10+memory:write=1", n_workers=2, steps=4)
    >>> trace.step_times.tolist()
    [11.0, 12.0, 24.0, 25.0]

    References
    ----------
    The baseline of Bäckström, Walulya, Papatriantafilou, Tsigas, IPDPS 2021. Deviations: none.
    """

    name: ClassVar[str] = "locked"
    reference: ClassVar[str] = "Leashed-SGD, IPDPS 2021"
    _locks_reads: ClassVar[bool] = True
    _locks_writes: ClassVar[bool] = True


@dataclass(frozen=True)
class Leashed(MemoryMethod):
    """Leashed-SGD: reads are free, and a write fails if another ends during it.

    Examples
    --------
    Three threads start a write of 1 s at almost the same time. One succeeds at once, one on its
    retry, and the third drops its gradient.

    >>> import asgrad as ag
    >>> method = ag.methods.Leashed(max_retries=1)  # or "leashed:max_retries=1"
    >>> times = "fixed:scale=10/10.25/10.5+memory:write=1"
    >>> trace = ag.simulate(method, times, n_workers=3, steps=3)
    >>> trace.step_times.tolist()
    [11.0, 12.25, 22.0]
    >>> trace.summary.n_dropped
    1

    Parameters
    ----------
    max_retries : int >= 0 or inf, optional
        Persistence bound T_p: the gradient is dropped after T_p + 1 failed attempts. By default
        there is no bound, except that `compare` tunes it.

    References
    ----------
    Bäckström, Walulya, Papatriantafilou, Tsigas, IPDPS 2021. Deviations: none.
    """

    max_retries: float | None = None

    name: ClassVar[str] = "leashed"
    reference: ClassVar[str] = "Leashed-SGD, IPDPS 2021"

    def __post_init__(self) -> None:
        if self.max_retries not in (None, math.inf):
            check_integer("Leashed", "max_retries", self.max_retries, minimum=0)
