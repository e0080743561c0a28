"""Membership of a served run: admitting workers, detecting dead ones, and their statistics.

A *slot* is a worker index of the run. A connected worker waits until a slot is free, and another
worker can take the slot over when it leaves.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import chain

from asgrad.errors import sanitize_name
from asgrad.serving import messages
from asgrad.serving.messages import Architecture, Arrays, Hello
from asgrad.serving.server.run_folder import WorkerStatistics
from asgrad.serving.server.server_endpoint import ServerEndpoint
from asgrad.training.workers.base import Job

LEFT = "left"
"""The state of a worker whose loop has ended normally."""
_MAX_DOUBLINGS = 6
_STALLED_PERIODS = 4
_REPLACED_SECONDS = 3 * messages.HEARTBEAT_SECONDS


@dataclass
class Member:
    """The server's record of one connected worker. A worker that reconnects gets a new record."""

    connection_id: str
    name: str
    architecture: Architecture
    timeout: float
    """Seconds without a message after which the worker counts as dead."""
    slot: int = -1
    """The worker's index in the run, or −1 while it waits for a free one."""
    version: int = -1
    """Server step of the newest model that the worker has or was sent, or −1 if none."""
    jobs: dict[int, Job] = field(default_factory=dict)
    """The worker's unfinished jobs, by their row in the trace's job table."""
    buffers: Arrays = field(default_factory=dict)
    """The module buffers, such as BatchNorm statistics, in the worker's latest update."""
    needs_buffers: bool = True
    """Whether the next assignment must carry all buffers, not only the averaged ones."""
    was_rejected: bool = False
    """Whether the next assignment must report that the latest update was invalid."""
    delivered: Job | None = None
    """The job of the worker's latest valid update, until the next job is assigned."""
    n_dropped: int = 0
    """Number of the worker's updates that the method dropped as too stale."""
    first_batch: str = ""
    """The digest of the worker's first batch, or "" if it is not known yet."""
    rank: int = -1
    """The slot that the worker asks for, or −1 for any."""
    total_steps: int | None = None
    """The budget that the worker's script sets."""
    has_finished: bool = False
    """Whether the worker only waits for the final model."""
    connected_at: float = field(default_factory=lambda: time.monotonic())
    updated_at: float = field(default_factory=lambda: time.monotonic())
    period: float = 0.0
    """The seconds that the latest update took since the one before; 0 until there is one."""
    due_at: float = math.inf
    """When the worker counts as stalled. Heartbeats do not show that: they outlast a hung loop."""

    def record_job(self, seconds: float) -> None:
        """Expect an update for a job of `seconds`, which is 0 if the job counts steps."""
        allowed = _STALLED_PERIODS * max(self.period, seconds) if self.period else self.timeout
        self.due_at = min(self.due_at, time.monotonic() + allowed)

    def record_update(self) -> None:
        """Record that an update has arrived."""
        now = time.monotonic()
        self.period = max(now - self.updated_at, 1e-9)
        self.updated_at = now
        self.due_at = math.inf


class Membership:
    """The workers that are connected to the server, and the slots (worker indices) that they hold.

    Parameters
    ----------
    endpoint : ServerEndpoint
        Carries the messages to and from the workers.
    timeout : float
        Seconds without a message after which a worker counts as dead. It doubles for a worker each
        time that happens, so that a slow link, on which heartbeats queue behind an update, still
        works.
    log : callable
        Receives a line of text whenever a worker joins, leaves or is rejected.
    """

    def __init__(self, endpoint: ServerEndpoint, timeout: float, log: Callable[[str], None]):
        self.endpoint = endpoint
        self._timeout = timeout
        self.log = log
        self.by_connection: dict[str, Member] = {}
        self.by_slot: dict[int, Member] = {}
        self.statistics: list[WorkerStatistics] = []
        self.architecture: Architecture | None = None
        """The architecture that all workers must share; None until there is an initial model."""
        self.resized_buffers: set[str] = set()
        """The buffers whose shape has changed during the run, and is therefore not checked."""
        self._first_batch_senders: dict[str, str] = {}
        """The name of the first worker that sent each digest."""

    @property
    def last_state(self) -> str:
        """The state, such as "training" or "left", of the most recently active worker."""
        latest = max(self.statistics, key=lambda slot: slot.last_seen, default=None)
        return latest.state if latest else ""

    @property
    def data_differ(self) -> bool:
        """Whether the updates have shown that the workers' data differ, also before a resume."""
        return any(worker.data_differ for worker in self.statistics)

    @property
    def leader(self) -> Member | None:
        """The worker that has trained longest or, if none trains, waited longest."""
        return next(chain(self.by_slot.values(), self.by_connection.values()), None)

    def find_live_leader(self, ended_at: float) -> Member | None:
        """Return the leader or, if it is silent or was stalled at `ended_at`, the next in line."""
        live = (
            member
            for member in chain(self.by_slot.values(), self.by_connection.values())
            if max(self._get_silent_seconds(member), ended_at - member.due_at) <= _REPLACED_SECONDS
        )
        return next(live, self.leader)

    def register(self, connection_id: str, hello: Hello) -> None:
        """Add a new worker to those that wait for admission, or reject it if it is incompatible."""
        if hello[0] != messages.PROTOCOL:
            self.reject(connection_id, "the server has another version of asgrad")
            return
        timeout = self._timeout * 2 ** min(hello.n_timeouts, _MAX_DOUBLINGS)
        member = Member(connection_id, sanitize_name(hello.name, 80), hello.architecture, timeout)
        member.rank = hello.rank
        member.total_steps = hello.total_steps
        member.has_finished = hello.has_finished
        self.by_connection[connection_id] = member
        self._check_architecture(member)

    def adopt_architecture(self, architecture: Architecture) -> None:
        """Set the run's model architecture, and reject the connected workers that have another."""
        self.architecture = architecture
        for member in list(self.by_connection.values()):
            self._check_architecture(member)

    def admit(self, n_slots: int) -> list[Member]:
        """Give waiting workers their rank or the lowest free index below `n_slots`; return them.

        A worker whose rank is taken waits until the holder proves to be alive or dead.
        """
        admitted = []
        for member in self._get_waiting():
            if self._get_silent_holder(member):
                continue
            wanted = [member.rank] if 0 <= member.rank < n_slots else []
            slot = next((i for i in chain(wanted, range(n_slots)) if i not in self.by_slot), -1)
            if slot < 0:
                break
            member.slot = slot
            self.by_slot[slot] = member
            self.statistics += [WorkerStatistics() for _ in range(len(self.statistics), slot + 1)]
            self.statistics[slot].name = member.name
            self.statistics[slot].state = "training"
            self.statistics[slot].n_joined += 1
            self.log(f"worker {slot} joined from {member.name}")
            admitted.append(member)
        return admitted

    def find_replaced(self) -> list[Member]:
        """Return the silent workers whose rank a new worker asks for, as after a restart."""
        holders = {h.slot: h for m in self._get_waiting() if (h := self._get_silent_holder(m))}
        return [h for h in holders.values() if self._get_silent_seconds(h) > _REPLACED_SECONDS]

    def _get_waiting(self) -> list[Member]:
        if len(self.by_connection) == len(self.by_slot):
            return []
        return [m for m in self.by_connection.values() if m.slot < 0 and not m.has_finished]

    def _get_silent_holder(self, member: Member) -> Member | None:
        """Return the worker that holds the rank of `member`, if it has been silent since then."""
        holder = self.by_slot.get(member.rank)
        waited = time.monotonic() - member.connected_at
        return holder if holder and self._get_silent_seconds(holder) > waited else None

    def release(self, member: Member, state: str, reason: str = "", quietly: bool = False) -> None:
        """Free a worker's index. `state`, such as "left", goes into the statistics."""
        if member.slot >= 0:
            self._update_last_seen(member)
            self.statistics[member.slot].state = state
            del self.by_slot[member.slot]
            if not quietly:
                suffix = f": {sanitize_name(reason, 300)}" if reason else ""
                self.log(f"worker {member.slot} {state}{suffix}")
        member.slot = -1
        member.jobs = {}
        member.due_at = math.inf
        if member.first_batch:
            self._announce_same_data(member.first_batch)

    def remove(self, member: Member, state: str, reason: str = "", quietly: bool = False) -> None:
        """Free a worker's index like `release`, and forget its connection."""
        self.release(member, state, reason, quietly)
        del self.by_connection[member.connection_id]
        self.endpoint.forget(member.connection_id)

    def record_first_batch(self, member: Member, digest: str) -> None:
        """Record a worker's first batch, and warn if another worker began with the same one."""
        member.first_batch = digest
        other = self._first_batch_senders.setdefault(digest, member.name)
        if other != member.name or len(self._get_members_with(digest)) > 1:
            self.log(f"worker {member.slot} began with the same batch as {other}")
            self._announce_same_data(digest)

    def _get_members_with(self, digest: str) -> list[Member]:
        return [member for member in self.by_slot.values() if member.first_batch == digest]

    def _announce_same_data(self, digest: str) -> None:
        """Number the workers whose first batch has `digest`, so that they can divide their data."""
        members = self._get_members_with(digest)
        for position, member in enumerate(members):
            self.endpoint.post(member.connection_id, messages.SameData(position, len(members)))

    def reject(self, connection_id: str, reason: str) -> None:
        """Reject a worker that has not been admitted yet, and send it the reason."""
        member = self.by_connection.pop(connection_id, None)
        self.log(f"rejected {member.name if member else 'a worker'}: {sanitize_name(reason, 300)}")
        self.endpoint.post(connection_id, messages.Rejection(reason))

    def find_timed_out(self) -> list[Member]:
        """Return the workers that have sent no message within their timeout."""
        for member in self.by_slot.values():
            self._update_last_seen(member)
        members = self.by_connection.values()
        return [member for member in members if self._get_silent_seconds(member) > member.timeout]

    def find_blocking(self, waited: float) -> list[Member]:
        """Return the workers of this process that are still present `waited` s after the end.

        Their loops may be waiting for the server to return, so it must not wait for them forever.
        """
        name = sanitize_name(messages.get_process_name(), 80)
        return [m for m in self.by_connection.values() if m.name == name and waited > m.timeout]

    def answer_non_member(self, connection_id: str, message: object) -> None:
        """Answer a message from an unknown or removed worker, which must then join again."""
        if isinstance(message, messages.Goodbye):
            self.endpoint.forget(connection_id)
        else:
            self.endpoint.post(connection_id, messages.Eviction())

    def _get_silent_seconds(self, member: Member) -> float:
        """Return the seconds since a worker's last message."""
        now = time.monotonic()
        return now - self.endpoint.last_seen.get(member.connection_id, now)

    def _update_last_seen(self, member: Member) -> None:
        """Record the Unix time of a worker's last message in its statistics."""
        self.statistics[member.slot].last_seen = time.time() - self._get_silent_seconds(member)

    def _check_architecture(self, member: Member) -> None:
        """Reject a worker if the run's model architecture is known and the worker's differs."""
        if self.architecture is None:
            return
        actual = member.architecture
        if mismatch := messages.describe_mismatch(self.architecture, actual, self.resized_buffers):
            self.reject(
                member.connection_id,
                f"the model differs from the run's: {mismatch}. Build the run's model, or start a "
                "new run from its weights, which ag.serving.load_weights loads",
            )
