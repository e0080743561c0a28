"""What the server knows of one worker that is an actor."""

from __future__ import annotations

import math
import time
from collections import deque
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any

import numpy as np

from asgrad.training.workers.base import Arrival, Job, WorkerHealth, failed_arrival
from asgrad.training.workers.encoder_state import JobHistory
from asgrad.training.workers.ray.shared_memory import SlotPool


class ActorStatus(Enum):
    """How a worker stands."""

    STARTING = auto()
    READY = auto()
    LEFT = auto()
    GONE = auto()


@dataclass
class RayWorker:
    """One worker: its actor, if it has one, and its jobs."""

    actor_class: Any
    """Ray's, with the options of this worker."""
    arguments: tuple[Any, ...]
    """Of its actors."""
    record: WorkerHealth
    actor: Any = None
    compute: Any = None
    pid: int = 0
    status: ActorStatus = ActorStatus.STARTING
    started_at: float = math.inf
    """When the process of an actor that starts was seen to run."""
    left_at: float = -math.inf
    requested_at: float = -math.inf
    """When Ray was asked for its actor."""
    slots: SlotPool | None = None
    running: Job | None = None
    waiting: deque[tuple[Job, Any]] = field(default_factory=deque)
    failure: str = ""
    history: JobHistory | None = None
    """Of what its actor's encoder remembers."""
    memory: np.ndarray | None = None
    """What that remembered when the actor was started; None for nothing."""

    def start(self) -> Any:
        """Start an actor; return the call that ends when its process runs."""
        self.status, self.started_at, self.requested_at = ActorStatus.STARTING, math.inf, time.monotonic()
        self.actor = self.actor_class.remote(*self.arguments)
        # Events of every call, for Ray's dashboard, would cost more than a small gradient.
        self.compute = self.actor.compute.options(enable_task_events=False)
        return self.actor.get_pid.remote()

    def is_starting(self, actor: Any) -> bool:
        """Say whether it waits for this actor to start, and for no later one."""
        return actor is self.actor and self.status == ActorStatus.STARTING

    def may_join(self, since: float, worked_at: float) -> bool:
        """Say whether it may still take jobs in a run in which somebody last worked at `worked_at`.

        It may while its process starts; and if, after the moment `since`, it has left, or Ray was
        asked for room for it, or somebody still worked. Nobody waits for room for ever: of two runs
        that share a cluster each may hold what the other waits for.
        """
        if self.status == ActorStatus.STARTING:
            return self.started_at < math.inf or max(self.requested_at, worked_at) > since
        return self.status == ActorStatus.LEFT and self.left_at > since

    def encoder_state(self) -> Any:
        """Return what its encoder remembered after the last job that the server took, or the call
        that ends with that, once the actor has ended its job; None if it has forgotten."""
        if self.history is None or self.history.was_reset:
            return None
        if self.status == ActorStatus.READY:
            return self.actor.encoder_state.remote(self.history.delivered).future()
        return self.memory if self.status == ActorStatus.STARTING else None

    def stop(self, status: ActorStatus) -> None:
        """Note that the actor is killed."""
        self.status, self.pid, self.slots = status, 0, None

    def abandon_jobs(self, why: str) -> list[Arrival]:
        """Give all jobs up; return that they are lost."""
        jobs = [self.running] if self.running else []
        jobs += [job for job, _ in self.waiting]
        self.running = None
        self.waiting.clear()
        return [failed_arrival(job, why, gone=True) for job in jobs]
