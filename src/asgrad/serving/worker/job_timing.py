"""When a worker's jobs start and end. The server's `Welcome` selects one of two protocols."""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections.abc import Callable

from asgrad.methods.parts.work.local_steps import MAX_WORK
from asgrad.serving.messages import Assignment, Update
from asgrad.serving.worker.pacing import Pacer
from asgrad.serving.worker.state import JobCounts


class JobTiming(ABC):
    """The clock of a worker's current phase of training.

    Parameters
    ----------
    counts : JobCounts
        The training since the last update.
    synchronize : callable
        Waits until the devices have run the queued training steps.
    """

    announces_start: bool
    """Whether the server expects `Started` when a job's model has been loaded."""

    def __init__(self, counts: JobCounts, synchronize: Callable[[], None]):
        self._counts = counts
        self._synchronize = synchronize
        self._phase_start = 0.0
        """When the current job started. If it is paced or there is none: the last update's time."""
        self._next_synchronization = 0
        """The step of a timed job at which the worker next waits for the device."""
        self.last_duration = 0.0

    def measure(self) -> float:
        """Return the seconds since the phase started, after the device has run its queued work."""
        self._synchronize()
        return self._get_elapsed()

    def is_over(self, job: Assignment) -> bool:
        """Return True if the job has all its local steps, or no time is left for another."""
        steps = self._counts.steps
        if job.seconds <= 0:
            return steps >= job.steps
        # Waiting for the device at every step would stall it, so this halves the remaining time.
        is_synchronized = steps >= self._next_synchronization
        elapsed = self.measure() if is_synchronized else self._get_elapsed()
        if is_synchronized and elapsed > 0:
            remaining = steps * (job.seconds / elapsed - 1)
            self._next_synchronization = steps + int(min(remaining / 2, steps))
        return steps >= MAX_WORK or elapsed + elapsed / steps > job.seconds

    def end_job(self, seconds: float) -> None:
        """Start a new phase, once the update of a phase of `seconds` has been handed over."""
        self._phase_start = time.monotonic()
        self._next_synchronization = 0
        self.last_duration = seconds

    @abstractmethod
    def may_train_without_job(self) -> bool:
        """Return True if the loop may take another step while the next model is on its way."""

    @abstractmethod
    def start_job(self, job: Assignment, trained: float, load_seconds: float) -> Assignment:
        """Start a job whose model was loaded after `trained` seconds of this phase; return it."""

    def stamp(self, update: Update, job: Assignment) -> Update:
        """Return `update` with the steps and times that the server expects."""
        return update

    def observe(self, job: Assignment) -> None:  # noqa: B027
        """Learn from a job that has just arrived."""

    def add_cost(self, seconds: float) -> None:  # noqa: B027
        """Count time for which an exchange has kept the loop from training."""

    def _get_elapsed(self) -> float:
        return time.monotonic() - self._phase_start


class UnpacedTiming(JobTiming):
    """A job starts when its model is loaded. Earlier steps are reported as overlapped."""

    announces_start = True

    def __init__(self, counts: JobCounts, synchronize: Callable[[], None], overlap: bool = False):
        super().__init__(counts, synchronize)
        self._overlap = overlap

    def may_train_without_job(self) -> bool:
        """Return True with overlap, for at most the duration of the previous job."""
        elapsed = self._get_elapsed() if self._counts.steps else 0.0
        return self._overlap and elapsed < self.last_duration

    def start_job(self, job: Assignment, trained: float, load_seconds: float) -> Assignment:
        """Set the steps so far aside, and start the job's clock."""
        self._counts.overlapped_steps = self._counts.steps
        self._counts.overlapped_seconds = trained
        self._counts.steps = 0
        self._next_synchronization = 0
        self._phase_start = time.monotonic()
        return job


class PacedTiming(JobTiming):
    """A job lasts from the last update to the server's deadline, and the loop never waits."""

    announces_start = False

    def __init__(self, counts: JobCounts, synchronize: Callable[[], None]):
        super().__init__(counts, synchronize)
        self._pacer = Pacer()

    def is_over(self, job: Assignment) -> bool:
        """Return True at the deadline, unless exchanges would then take too much of the time."""
        trained = self._get_elapsed() - self._pacer.cost
        shortest = self._pacer.get_shortest_job(job.status.max_stretch)
        if self._counts.steps < MAX_WORK and trained < shortest:
            return False
        return super().is_over(job)

    def end_job(self, seconds: float) -> None:
        """Start a new phase, and record the cost of the exchange that has ended."""
        self.add_cost(self._get_elapsed() - seconds)
        self._pacer.end_exchange()
        super().end_job(seconds)

    def may_train_without_job(self) -> bool:
        """Return True unless an update could not report another step."""
        return self._counts.steps < MAX_WORK

    def start_job(self, job: Assignment, trained: float, load_seconds: float) -> Assignment:
        """Return the job with its seconds counted from the last update."""
        self._next_synchronization = 0
        if self._counts.steps:
            self.add_cost(load_seconds)
        else:
            self._phase_start = time.monotonic()
        if job.seconds <= 0:
            return job
        deadline = job.status.time + job.seconds + self._pacer.offset
        return job._replace(seconds=max(deadline - self._phase_start, 1e-9))

    def stamp(self, update: Update, job: Assignment) -> Update:
        """Split the phase's time at the arrival of the job's model, and add the finish time."""
        finish = self._phase_start + update.seconds
        trained = max(update.seconds - self._pacer.cost, 0.0)
        own = min(max(finish - job.received_at - self._pacer.cost, 0.0), trained)
        return update._replace(
            steps=min(update.steps, MAX_WORK),
            seconds=own,
            overlapped_seconds=trained - own,
            finish_time=finish - self._pacer.offset,
        )

    def observe(self, job: Assignment) -> None:
        """Learn the offset of the server's clock."""
        self._pacer.observe(job.status.time, job.received_at)

    def add_cost(self, seconds: float) -> None:
        """Count time for which an exchange has kept the loop from training."""
        self._pacer.cost += seconds
