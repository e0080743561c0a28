"""The loop of a live run, between its workers and its server."""

from __future__ import annotations

import math
import signal
import threading
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any, Protocol

from asgrad._utils.system import on_ctrl_c
from asgrad.engine.simulation.stall_detection import StallDetector
from asgrad.errors import AsgradError
from asgrad.kernels.timestamps import is_later
from asgrad.training.checkpoint import CheckpointWriter
from asgrad.training.evaluation import Evaluator
from asgrad.training.server.server import ServerActions, ParameterServer
from asgrad.training.stopping import StopCriteria, StopReason
from asgrad.training.workers.base import Arrival, Job, Joined, Left, Session, Stopwatch

_SHOWN = 100  # failures that are kept in words
_PATIENCE = 10.0  # seconds
_PUNCTUAL = 0.005  # seconds; an alarm may be set while this thread waits
Event = Arrival | Joined | Left


@dataclass
class Facts:
    """What a run has seen beside its server; written into checkpoints as JSON."""

    elapsed: float
    n_arrived: int
    n_refused: int
    failures: list[str]
    due: float = math.nan
    """When the next evaluation is due; NaN before the first."""
    evaluated: int = -1
    """The step whose model was evaluated last because that was due, not because a run ended."""
    workers: Any = None
    """What the session of the workers wants to know when the run goes on."""


class Live:
    """A live run. Whatever happens is dealt with in one order, that in which it was brought.

    Who brings it puts it into a queue, and deals with what stands there unless another thread does.
    So nobody waits for a lock, where who asks first need not be the first to get it; and few
    threads need be woken.

    Parameters
    ----------
    server : Server
        New, or as a checkpoint has it.
    bounds : Bounds
    facts : Facts
        What was before.
    clock : Stopwatch
    """

    def __init__(self, server: ParameterServer, bounds: StopCriteria, facts: Facts, clock: Stopwatch):
        self.server, self.bounds = server, bounds
        self.facts, self.clock = facts, clock
        self.on_step: Callable[[int, float], None] | None = None
        self.on_arrival: Callable[[Job], None] | None = None
        self.wanted = threading.Event()
        """Wakes the thread that plays."""
        self.interrupted = False
        self._lock = threading.Lock()
        self._queue: deque[Sequence[Event] | None] = deque()
        self._turn = max(2, server.n_workers)
        """After so many batches a thread goes back to its own work. At least two: who deals with no
        more than it brings never comes to an end of what others left."""
        self._status: StopReason | None = None
        self._error: BaseException | None = None
        self.is_whole = True
        """Whether the server is in the midst of nothing."""
        self._n_events = 0

    def interrupt(self) -> None:
        """End soon, as after Ctrl-C."""
        self.interrupted = True

    def play(self, session: Session, evaluator: Evaluator, keeper: CheckpointWriter | None) -> StopReason:
        """Run from the first jobs, or those that were under way at the checkpoint, to the end.

        `session` was opened with this run's `deliver`.

        Raises
        ------
        BaseException
            What a callback or the problem's method raised; the run can be resumed all the same.
        """
        self.session, self.evaluator, self.keeper = session, evaluator, keeper
        self._patience = StallDetector(
            "train",
            self.server.n_workers,
            self.server.opening.rule,
            steps=self.bounds.steps < math.inf or self.bounds.target is not None,
            jobs=self.bounds.jobs < math.inf,
            time=self.bounds.until_time < math.inf,
        )
        self.clock.start()
        with self._lock:
            now = self.clock()
            if math.isnan(self.facts.due):
                self._evaluate(now)
            else:
                self.facts.due = min(self.facts.due, now + self.bounds.evaluate_every)
            if self.server.has_begun:
                self._status = self._reached(now)
                if self._status is None or not self.evaluator.background:
                    # In virtual time what is under way stays so, though the run may be over.
                    self._give_out(ServerActions(assigned=self.server.unfinished()), now)
                if self._status is not None:  # resumed past its limits
                    self.wanted.set()
                    return self._status
                for worker in range(self.server.n_workers):
                    if self.server.is_away(worker) and not session.is_away(worker):
                        self._give_out(self.server.join(worker, now), now)
                self._give_out(self.server.assign_waiting(now), now)
            else:
                self._give_out(self.server.start(0.0), now)
            self._save(now)
            self._status = self._reached(now)  # before a worker brings anything: steps may be 0
        more = self.handle(None)
        while self._status is None:
            happened = session.wait(0.0 if more else self._next_due())
            self.wanted.clear()  # before the status is looked at, which is set before this
            more = self.handle(happened)
        if self._error is not None:
            raise self._error
        return self._status

    def _next_due(self) -> float:
        """Return the next moment at which something is to be done though nothing happens."""
        due = self.facts.due
        if self.evaluator.background and (self._is_evaluated or self.evaluator.busy):
            due = self.clock() + self.bounds.evaluate_every
        elif self._is_evaluated:
            due = math.inf
        if self.server.has_timers and self.evaluator.background:  # virtual workers know of alarms
            due = min(due, max(self.server.next_alarm, self.clock()), self.clock() + _PUNCTUAL)
        return min(due, self.bounds.until_time)

    @property
    def _is_evaluated(self) -> bool:
        """Whether the model is still the one that was evaluated last."""
        return self.server.n_steps == self.facts.evaluated

    def _evaluate(self, now: float) -> None:
        """Have the model evaluated, unless it is still the same."""
        if not self._is_evaluated:
            self.evaluator.submit(self.server.n_steps, now, self.server.snapshot_of_model())
            self.facts.evaluated = self.server.n_steps
        self.facts.due = now + self.bounds.evaluate_every

    def deliver(self, events: Sequence[Event]) -> bool:
        """Bring what happened, from any thread, or nothing; deal with what waits, for a while.

        Returns whether something still waits that nobody deals with: whoever has nothing better to
        do is to call it again.
        """
        if events:
            self._queue.append(events)
        # Looked at again after the lock is given back: who brought something while it was held has
        # gone on.
        for _ in range(self._turn):
            if not (self._queue and self._lock.acquire(blocking=False)):
                return False
            try:
                if self._queue:
                    self._deal_with(self._queue.popleft())
            finally:
                self._lock.release()
        return bool(self._queue)

    def handle(self, events: Sequence[Event] | None) -> bool:
        """Deal with what happened, and with what is due; return as `deliver` does.

        Where nothing happened the present moment is over; None says that nobody has looked yet.
        """
        self._queue.append(events)
        return self.deliver(())

    def _deal_with(self, events: Sequence[Event] | None) -> None:
        """Deal with what happened, in order, and with what is due."""
        if self._status is not None:
            return
        try:
            now = self.clock()
            waiting, idle = deque(events or ()), events is not None and not events
            several = len(waiting) > 1
            if self.facts.due < now and self._is_evaluated:
                self.facts.due = now  # a new model is looked at once this moment has passed
            ending = None  # looked at once: an evaluation beside the run may change its mind
            while waiting and not (several and (ending := self._reached(now))):
                event = waiting.popleft()
                self._n_events += 1
                if isinstance(event, Joined):
                    self._give_out(self.server.join(event.worker, now), now)
                elif isinstance(event, Left):
                    self.server.leave(event.worker, now)
                else:
                    self._take(event, now, more=several)
                if several:
                    now = math.nextafter(now, math.inf)  # the trace says who came first
                if several and not waiting:  # what has come in the meantime
                    waiting += self.session.wait(0.0)
                    now = self.clock()
            if self.server.waiting:
                self._give_out(self.server.assign_waiting(now), now)
            if self.server.has_timers and self._rings(now, idle):
                self._ring(now)
                idle = False  # the moment is not over
            if _has_passed(self.facts.due, now, idle) and not self.evaluator.busy:
                self._evaluate(now)
            if self.keeper and self.keeper.due(self.server.n_steps):
                self._save(now)
            if self.evaluator.error is not None:
                raise self.evaluator.error
            self._status = ending or self._reached(now, idle) or self._deserted()
            if self._n_events > self._patience.due:
                n_steps, n_arrived = self.server.n_steps, self.facts.n_arrived
                self._patience.check(self._n_events, n_steps, n_arrived, now)
        except BaseException as error:  # raised again where the run was started
            self._error, self._status = error, StopReason.INTERRUPTED
        if self._status is not None:
            self.wanted.set()

    def end(self, now: float) -> None:
        """Evaluate and save the last model; nothing is dealt with any more.

        If `play` was broken off, another thread may still be in the middle of something. It is
        waited for; if it hangs, what it does is not saved.
        """
        self.is_whole = self._lock.acquire(timeout=_PATIENCE) and self.is_whole
        try:
            self.evaluator.submit(self.server.n_steps, now, self.server.snapshot_of_model())
        finally:  # in virtual time what an evaluation raises comes up here
            self.evaluator.close()
            if self.keeper:
                if self.is_whole:
                    self._save(now)
                self.keeper.close()
                self.facts.failures += self.keeper.failures
            # It knows this run in turn: all models would stay until somebody looks for circles.
            vars(self).pop("session", None)

    def _reached(self, now: float, idle: bool = False) -> StopReason | None:
        """Return the first limit that is reached, if any."""
        server, facts, bounds = self.server, self.facts, self.bounds
        if server.n_steps >= bounds.steps:
            return StopReason.STEPS
        if facts.n_arrived >= bounds.jobs:
            return StopReason.JOBS
        if facts.n_refused > bounds.max_nonfinite or self.evaluator.has_diverged():
            return StopReason.DIVERGED
        if self.evaluator.reached(bounds.target):
            return StopReason.TARGET
        if self.evaluator.stopped:
            return StopReason.CALLBACK
        if self.interrupted:
            return StopReason.INTERRUPTED
        return StopReason.TIME if _has_passed(bounds.until_time, now, idle) else None

    def _deserted(self) -> StopReason | None:
        """Say whether nobody works any more, once all events are dealt with."""
        waits = self.server.next_alarm < math.inf
        if waits or self.server.n_in_flight > 0 or self.session.may_join():
            return None
        if self.server.all_present:
            raise AsgradError(
                f"{self.server.method.label}: every worker is idle after {self.server.n_steps} "
                "steps and none was assigned a job; a method must assign a job before the last "
                "one in flight is used up."
            )
        return StopReason.TOO_FEW_WORKERS

    def _take(self, arrival: Arrival, now: float, more: bool) -> None:
        """Deal with what came of one job; `more`: of one of several."""
        job, failure = arrival.job, arrival.failure
        if arrival.gone:
            self.server.leave(job.worker, now)
        if not self.server.expects(job):
            return  # cancelled or given up in the meantime
        self.facts.n_refused += arrival.refused
        if failure:
            if len(self.facts.failures) < _SHOWN:
                self.facts.failures.append(failure)
            self._give_out(self.server.lose(job, now), now)
            return
        self.facts.n_arrived += 1
        self.is_whole = False  # if the method raises, the server is not to be saved
        orders = self.server.arrive(job, arrival.gradient, now, more=more)
        self.is_whole = True
        if self.on_arrival:
            self.on_arrival(job)
        self._carry_out(orders, now)

    def _rings(self, now: float, idle: bool) -> bool:
        """Say whether an alarm goes off: after all else that happens at its moment."""
        due = self.server.next_alarm
        return bool(not is_later(due, now) if idle else is_later(now, due))

    def _ring(self, now: float) -> None:
        """Let the method's alarm go off that is due."""
        self._n_events += 1
        self.is_whole = False
        orders = self.server.fire_timer(now)
        self.is_whole = True
        self._carry_out(orders, now)

    def _carry_out(self, orders: ServerActions, now: float) -> None:
        """Tell of the steps that were taken, and hand out the new jobs."""
        if self.on_step:
            for step in range(self.server.n_steps - orders.n_steps, self.server.n_steps):
                self.on_step(step, now)
        self._give_out(orders, now)

    def _give_out(self, orders: ServerActions, now: float) -> None:
        """Hand new jobs to the workers; one for a worker that is gone is lost at once."""
        waiting = list(orders.assigned)
        while waiting:
            job = waiting.pop(0)
            if not self.session.submit(job, self.server.model(job.read_step)):
                self.server.leave(job.worker, now)
                waiting += self.server.lose(job, now).assigned

    def _save(self, now: float) -> None:
        """Have a checkpoint written."""
        if self.keeper:
            self.facts.elapsed, self.facts.workers = now, self.session.state()
            facts: dict[str, Any] = {**vars(self.facts), **self.evaluator.checkpoint_state()}
            facts["failures"] = list(self.facts.failures)
            state, memories = self.server.snapshot(), self.session.memories()
            if memories is not None:
                state.frozen["memories"] = memories
            self.keeper.save(self.server.n_steps, state, self.server.event_log.chunks(), facts)


def _has_passed(moment: float, now: float, idle: bool) -> bool:
    """Say whether a moment is over, with all that happens at it: in virtual time that may be much.

    At the moment itself it is once nothing has happened (`idle`).
    """
    return now > moment or (idle and now == moment)


class Interruptible(Protocol):
    """A run that ends soon after `interrupted` is set."""

    interrupted: bool


def ctrl_c_ends(run: Interruptible) -> AbstractContextManager[None]:
    """Let Ctrl-C end a run in order, not in the middle of a step; a second one breaks it off."""

    def end(before: Any, frame: Any) -> None:
        run.interrupted = True  # no more: an Event's lock might be held by the thread it stops
        signal.signal(signal.SIGINT, before)

    return on_ctrl_c(end)
