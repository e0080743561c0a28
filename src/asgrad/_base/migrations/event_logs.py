"""Conversions of the event log of a checkpoint.

Version 2 stored the events without the method's decisions, and named the worker that replaced each
lost job. Version 6 stores the decisions, and derives the replacement from the workers that are
offline. The constants below are those of the two versions and must not change.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Protocol

import numpy as np

_V2_ARRIVED, _V2_LOST, _V2_JOINED, _V2_ARRIVED_IN_BATCH, _V2_BATCH_ENDED = range(5)
_RUN_STARTED, _ARRIVED, _ARRIVED_IN_BATCH, _BATCH_ENDED, _LOST, _LEFT, _JOINED, _STARTED = range(8)
_SENT = 9
_STEP, _ASSIGN, _CANCEL, _RESTART, _CANCEL_ALL = 4, 5, 6, 9, 11

Decision = tuple[int, int, float]
"""A decision of the method: its action code, the action's target, and a weight."""
Event = tuple[int, int, int, float, float, int]
"""A logged event: its kind, worker, job index, time, job start time and number of decisions."""


class Decider(Protocol):
    """The interface of the server's method that the conversion needs, in its initial state."""

    any_worker: bool

    def start(self) -> Sequence[Decision]:
        """Return the method's decisions at the start of the run, which assign the first jobs."""

    def decide(self, worker: int, read_step: int, step: int, now: float) -> Sequence[Decision]:
        """Return the method's decisions when a gradient of `worker` arrives."""

    def note_job(self, worker: int, read_step: int | None, now: float) -> None:
        """Record that `worker` received a job, or is without one if `read_step` is None."""


def has_v2_log(arrays: Mapping[str, np.ndarray]) -> bool:
    """Return True if the state arrays of a checkpoint contain a version 2 event log."""
    return "event_kind" in arrays


def merge_cancellations(events: np.ndarray, decisions: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return a log of m-sync with one decision for the cancellations of each sampled round.

    Releases up to 0.16.0 logged one per worker. Later checkpoints of the run share those files.
    """
    is_cancel = decisions["code"] == _CANCEL
    is_removed = is_cancel & (decisions["target"] > 0)
    owners = np.repeat(np.arange(events.size), events["n_said"])
    events, decisions = events.copy(), decisions[~is_removed]
    events["n_said"] -= np.bincount(owners[is_removed], minlength=events.size)
    decisions["code"][is_cancel[~is_removed]] = _CANCEL_ALL
    return events, decisions


def complete_outage(facts: dict[str, Any], log: Iterable[np.ndarray]) -> list[Event]:
    """Remove the unreported lost jobs from a checkpoint's `facts`, and return their events.

    Releases up to 0.16.0 reported the jobs of a simulated outage one by one, and could write a
    checkpoint in between. `log` yields the arrays of the logged events, in order.
    """
    state = facts.get("workers") or {}
    if not (lost := state.pop("lost", ())):
        return []
    departures = np.concatenate([events[events["kind"] == _LEFT] for events in log])
    departures = departures[np.array(state["away"])[departures["worker"]]]
    worker, now = departures[["worker", "time"]][-1].item()
    added: list[Event] = []
    for row, start_time, finish_time in lost:
        if finish_time <= now:
            added.append((_SENT, worker, row, now, finish_time, 0))
        added.append((_LOST, worker, row, now, start_time, 0))
        facts["failures"].append(f"worker {worker}, job {row}: its worker is offline")
    return added


def convert_v2_log(
    arrays: Mapping[str, np.ndarray], method: Decider, n_workers: int
) -> tuple[list[Event], list[Decision]]:
    """Run `method` on the events in `arrays`, and return version 6 events and decisions.

    Raises
    ------
    ValueError
        If the method does not assign the jobs that the log contains.
    """
    log = _Converter(method, n_workers, arrays["start_time"].tolist())
    columns = (arrays[f"event_{name}"].tolist() for name in ("kind", "row", "worker", "time"))
    log.apply(_RUN_STARTED, 0, -1, 0.0, method.start())
    for kind, row, worker, now in zip(*columns, strict=True):
        if kind == _V2_BATCH_ENDED:
            log.end_batch(now)
        elif kind == _V2_JOINED:
            log.join(worker, now)
        elif kind == _V2_LOST:
            log.lose(row, worker, now)
        else:
            log.arrive(_ARRIVED if kind == _V2_ARRIVED else _ARRIVED_IN_BATCH, row, now)
    if len(log.jobs) != arrays["start_time"].size:
        raise ValueError("the number of jobs differs")
    return log.events, log.decisions


class _Converter:
    """Builds a version 6 event log from version 2 events.

    It tracks only the server state that determines the worker and model version of each job.
    """

    def __init__(self, method: Decider, n_workers: int, start_times: list[float]):
        self.method, self.n_workers, self.start_times = method, n_workers, start_times
        self.events: list[Event] = []
        self.decisions: list[Decision] = []
        self.jobs: list[tuple[int, int]] = []
        """For each job, its worker and the step of the model that it read."""
        self.in_flight: list[list[int]] = [[] for _ in range(n_workers)]
        self.deferred: list[int] = []
        self.offline: set[int] = set()
        self.lost_at_once: set[int] = set()
        """Jobs of offline workers, which version 6 loses without an event."""
        self.step = self.next_replacement = 0

    def log(self, kind: int, worker: int, row: int, now: float, n_decisions: int = 0) -> None:
        """Append an event about the job with index `row` (−1 for none) to the converted log."""
        start_time = self.start_times[row] if 0 <= row < len(self.start_times) else math.nan
        self.events.append((kind, worker, row, now, start_time, n_decisions))

    def assign(self, worker: int, now: float) -> None:
        """Record a new job of `worker` that reads the current model."""
        if worker in self.offline:
            self.lost_at_once.add(len(self.jobs))
        else:
            self.in_flight[worker].append(len(self.jobs))
        self.jobs.append((worker, self.step))
        self.method.note_job(worker, None if worker in self.offline else self.step, now)

    def finish(self, row: int) -> tuple[int, int]:
        """Remove a job from those in flight, and return its worker and read step."""
        if not 0 <= row < len(self.jobs):
            raise ValueError(f"job {row} was never assigned")
        self.in_flight[self.jobs[row][0]].remove(row)
        return self.jobs[row]

    def arrive(self, kind: int, row: int, now: float) -> None:
        """Log the arrival of the job with index `row`, and the method's decisions on it."""
        worker, read_step = self.finish(row)
        self.apply(kind, worker, row, now, self.method.decide(worker, read_step, self.step, now))

    def apply(
        self, kind: int, worker: int, row: int, now: float, decisions: Sequence[Decision]
    ) -> None:
        """Log an event, and take the steps, assignments and cancellations in its `decisions`."""
        self.log(kind, worker, row, now, len(decisions))
        self.decisions += decisions
        for code, target, _ in decisions:
            self.step += code == _STEP
            if code in (_CANCEL, _RESTART):
                for canceled in self.in_flight[target]:
                    if canceled < len(self.start_times) and self.start_times[canceled] <= now:
                        self.log(_STARTED, target, canceled, now)
                self.in_flight[target] = []
                self.deferred = [other for other in self.deferred if other != target]
            if code in (_ASSIGN, _RESTART) and kind == _ARRIVED_IN_BATCH:
                self.deferred.append(target)
                self.method.note_job(target, None, now)
            elif code in (_ASSIGN, _RESTART):
                self.assign(target, now)

    def end_batch(self, now: float) -> None:
        """Log the end of a batch of arrivals, and assign the jobs that were deferred until then."""
        self.log(_BATCH_ENDED, 0, -1, now)
        for worker in self.deferred:
            self.assign(worker, now)
        self.deferred = []

    def lose(self, row: int, replacement: int, now: float) -> None:
        """Convert the loss of a job; `replacement` is the worker that got a new one, or −1."""
        if row in self.lost_at_once:
            return
        worker, _ = self.finish(row)
        absent = set() if replacement == worker else {worker}
        if absent and self.method.any_worker:  # version 6 takes the next online worker in turn
            order = [(self.next_replacement + i) % self.n_workers for i in range(self.n_workers)]
            absent.update(order if replacement < 0 else order[: order.index(replacement)])
            if replacement >= 0:
                self.next_replacement = (replacement + 1) % self.n_workers
        for other in sorted(absent - self.offline):
            self.log(_LEFT, other, -1, now)
        self.offline |= absent
        self.log(_LOST, worker, row, now)
        self.method.note_job(worker, None, now)
        if replacement >= 0:
            self.bring_online(sorted(absent), now)  # their later jobs are separate events
            self.assign(replacement, now)

    def join(self, worker: int, now: float) -> None:
        """Log that `worker` has joined, and give it the job that was waiting for a worker."""
        others = sorted(self.offline - {worker}) if self.method.any_worker else []
        self.bring_online([worker, *others], now)
        self.assign(worker, now)

    def bring_online(self, workers: Sequence[int], now: float) -> None:
        """Log a join event for each of `workers` that is offline."""
        for worker in workers:
            if worker in self.offline:
                self.log(_JOINED, worker, -1, now)
                self.offline.remove(worker)
