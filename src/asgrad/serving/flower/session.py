"""The server side of a training run on Flower nodes."""

from __future__ import annotations

import logging
import math
import queue
import statistics
import time
from collections import defaultdict, deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, cast

import numpy as np

from asgrad.errors import AsgradError, warn
from asgrad.serving.flower.messages import MessageCodec, read_partition
from asgrad.serving.flower.node_slots import NodeSlots
from asgrad.serving.flower.replies import (
    CLIENT_APP_ERROR,
    ClientUpdate,
    ReplyFailure,
    ReplyReader,
    read_failure,
)
from asgrad.serving.flower.transport import DISCONNECTED, EXPIRED, GridTransport
from asgrad.trace import JobStatus
from asgrad.training.workers.base import (
    NOT_FINITE,
    POLL_INTERVAL,
    Arrival,
    Job,
    Joined,
    Left,
    RunContext,
    Session,
    TraceFields,
    failed_arrival,
    run_pending_calls,
)
from asgrad.training.workers.timeouts import WorkerHealth

if TYPE_CHECKING:
    from flwr.app import Message
    from flwr.serverapp import Grid

LOG = logging.getLogger("flwr")
"""Flower's logger, whose output `flwr log` shows."""
_MIN_POLL_INTERVAL, _MAX_POLL_INTERVAL = 0.1, 2.0  # seconds between polls for replies
_GRACE = 30.0
"""Seconds past its timeout after which a job is abandoned even if a grid call still blocks."""
_MAX_QUERY_DELAY = 60.0
"""Maximum seconds between queries to a node whose ClientApp keeps crashing."""


@dataclass
class _NodeWorker:
    """The running and queued jobs of one worker on a Flower node, and its timeouts."""

    health: WorkerHealth
    running: Job | None = None
    requested_at: float = math.nan
    """Time at which the running job was dispatched, on the run's clock."""
    expires_at: float = math.inf
    """Time at which the running job is abandoned if there is no reply."""
    waiting: deque[tuple[Job, np.ndarray]] = field(default_factory=deque)


class _Reply(NamedTuple):
    """A successful job that the server has not been told of yet."""

    job: Job
    update: ClientUpdate


class FlowerSession(Session):
    """The Flower nodes of one run.

    Grid calls can take minutes, so only the transport's threads make them. Those threads queue
    calls, which `wait` executes in the thread that runs `train`. Only that thread changes the state
    of the session.

    Parameters
    ----------
    grid : flwr.serverapp.Grid
        The grid that connects to the nodes.
    context : RunContext
        Settings and callbacks of the run.
    codec : MessageCodec
        Builds the messages.
    reader : ReplyReader
        Converts replies to updates.
    records : list of WorkerHealth
        One per worker.
    jobs_per_node, wait_timeout, asks_partition
        As in `SuperNodes`.
    """

    sends = True

    def __init__(
        self,
        grid: Grid,
        context: RunContext,
        codec: MessageCodec,
        reader: ReplyReader,
        healths: list[WorkerHealth],
        jobs_per_node: int,
        wait_timeout: float,
        asks_partition: bool,
    ):
        self._asks_partition = asks_partition
        self._clock = context.clock
        self._codec = codec
        self._reader = reader
        self._per_node = jobs_per_node
        self._wait_timeout = wait_timeout
        self._workers = [_NodeWorker(health) for health in healths]
        self._slots = NodeSlots(len(healths) // jobs_per_node)
        state = cast("Mapping[str, Any]", context.saved_state or {})
        self._nodes: list[list[Any]] = list(state.get("nodes", []))
        """One [worker, node ID, time] entry for each assignment of a node to a worker."""
        self._slots.previous = {index // jobs_per_node: int(node) for index, node, _ in self._nodes}
        self.metrics: dict[int, dict[str, Any]] = {}
        """Training metrics reported by clients, keyed by the job's row in the trace."""
        self._calls: queue.SimpleQueue[tuple[Callable, tuple]] = queue.SimpleQueue()
        self._events: list[_Reply | Arrival | Joined | Left] = []
        self._query_error = ""
        """The most recent error in a reply to a query."""
        self._query_delays: dict[int, float] = {}
        """Seconds to wait after a node's next failed query. The delay doubles each time."""
        self._query_timeouts: dict[int, float] = defaultdict(lambda: wait_timeout)
        """Seconds that each node has to answer a query. They double after each miss."""
        self._query_due: dict[int, float] = {}
        """Time at which each node whose query failed is queried again."""
        self._empty_workers: set[int] = set()
        """Workers that have reported zero examples."""
        self._last_activity = time.monotonic()
        """Time at which a node last delivered an update or was last known to be available."""
        self._has_delivered = context.resumed
        self._failed_slots: set[int] = set()
        """Worker slots whose nodes have failed too often."""
        self._transport = GridTransport(
            grid, self._poll_interval, partial(self._post, self._on_node_list), context.interrupt
        )

    def wait_for_nodes(self, start_time: float) -> None:
        """Wait until every worker has a node or `wait_timeout` expires.

        Nodes that connect in this time are recorded as joining at `start_time`.
        """
        end, n_before = time.monotonic() + self._wait_timeout, len(self._nodes)
        while None in self._slots.nodes and (left := end - time.monotonic()) > 0:
            run_pending_calls(self._calls, min(left, POLL_INTERVAL))
            self._check_grid()
        self._events.clear()  # joining before the start is not an event
        for entry in self._nodes[n_before:]:
            entry[2] = start_time
        self._last_activity = time.monotonic()
        n_slots = len(self._slots.nodes)
        n_online = n_slots - self._slots.nodes.count(None)
        if n_online == 0:
            reason = self._query_error or "start the SuperNodes or increase wait_timeout"
            raise AsgradError(
                f"Flower: no node answered within {self._wait_timeout:g} s: {reason}."
            )
        if n_online < n_slots:
            text = (
                f"Flower: {n_online} of {n_slots} nodes answered within {self._wait_timeout:g} s. "
                "Starting with these; others may join later."
            )
            if self._slots.n_waiting:
                text += (
                    f" {self._slots.n_waiting} more reported a partition that is already in "
                    "use. Give each node a unique partition-id, starting at 0."
                )
            warn(text, stacklevel=2)

    def submit(self, job: Job, x: np.ndarray) -> bool:
        """Queue `job` at the model `x`. Return False if its worker has no node."""
        if job.work > 1:
            raise AsgradError(
                "Flower: the ClientApp must control the number of local steps, but the "
                f"method requests {job.work} per job. Choose another method."
            )
        self.check_variances(x)
        if self._get_node(job.worker) is None:
            return False
        self._workers[job.worker].waiting.append((job, x))
        self._send_next(job.worker)
        return True

    def wait(self, until: float) -> Sequence[Arrival | Joined | Left]:
        """Return pending events in order, waiting no later than `until`.

        Raises
        ------
        AsgradError
            If the grid is unreachable.
        """
        if not self._events:
            run_pending_calls(self._calls, min(max(until - self._clock(), 0.0), POLL_INTERVAL))
        self._check_grid()
        for index, worker in enumerate(self._workers):
            job = worker.running
            if job and self._clock() > worker.expires_at:
                if job.status == JobStatus.IN_FLIGHT:
                    worker.health.record_timeout(worker.health.timeout)
                    self._fail(index, job, "no response from Flower")
                else:
                    self._finish_canceled(job)
        # A run may stop within a batch. Its checkpoint would then disagree with the round's sum.
        size = 1 if self._reader.sync_round else len(self._events)
        events, self._events = self._events[:size], self._events[size:]
        return [
            Arrival(event.job, self._reader.accept(*event)) if isinstance(event, _Reply) else event
            for event in events
        ]

    def check_variances(self, x: np.ndarray) -> None:
        """Raise if the server's steps have made a possible variance negative in the model `x`."""
        self._reader.check_variances(x)

    def may_join(self) -> bool:
        """Return True if it is still worth waiting for a node.

        It is not if all nodes failed before any update arrived, because a new node would run the
        same app.
        """
        if not self._has_delivered and len(self._failed_slots) == len(self._slots.nodes):
            return False
        return time.monotonic() - self._last_activity < self._wait_timeout

    def is_offline(self, worker: int) -> bool:
        """Return True if `worker` has no node."""
        return self._get_node(worker) is None

    def state(self) -> dict[str, Any]:
        """Return the node assignments, example counts and statistics for a checkpoint.

        This also flushes the stored updates, so that the checkpoint never refers to missing ones.
        """
        if self._reader.deltas:
            self._reader.deltas.flush()
        return {
            "nodes": list(self._nodes),
            "n_examples": list(self._reader.n_examples),
            "statistics": self._reader.statistics(),
            "deltas": self._reader.has_all_deltas,
            "jobs_per_node": self._per_node,
            "weighted_by_key": self._codec.keys.weighted_by,
            "variances": self._reader.variances,
            "round": self._reader.sync_round.state() if self._reader.sync_round else {},
        }

    def state_arrays(self) -> Mapping[str, np.ndarray]:
        """Return the sum of an incomplete round of `sync`."""
        return self._reader.sync_round.state_arrays() if self._reader.sync_round else {}

    def trace_fields(self) -> TraceFields:
        """Return the trace header fields of a Flower run, such as the node of each worker."""
        gradients = "stored" if self._reader.has_all_deltas else "not kept"
        return {"quantity": "delta", "gradients": gradients, "nodes": self._nodes}

    def close(self) -> None:
        """Stop sending and receiving. Jobs that nodes have started continue there."""
        self._transport.close()
        if self._reader.deltas:
            self._reader.deltas.close()
        self._calls = queue.SimpleQueue()  # it may hold models

    def _post(self, function: Callable, *arguments: Any) -> None:
        """Queue a call for the thread that runs `train`."""
        self._calls.put((function, arguments))

    def _check_grid(self) -> None:
        """Raise an error if the grid is unreachable."""
        if self._transport.failure:
            raise AsgradError(f"Flower: the grid is unreachable: {self._transport.failure}.")

    def _poll_interval(self) -> float:
        """Return the seconds between polls for replies: a tenth of the median job duration."""
        durations = [t for worker in self._workers for t in worker.health.durations.copy()]
        tenth = statistics.median(durations) / 10 if durations else 0.0
        return min(max(tenth, _MIN_POLL_INTERVAL), _MAX_POLL_INTERVAL)

    # Node membership

    def _on_node_list(self, listed: Mapping[int, bool]) -> None:
        """Ask new nodes for their data partition, and take the workers of vanished nodes offline.

        `listed` maps each node's ID to whether it has missed a heartbeat.
        """
        for node in [node for node, due in self._query_due.items() if due <= time.monotonic()]:
            del self._query_due[node]
            if node not in self._slots.nodes:
                self._slots.forget(node)  # it counts as new, and is therefore queried
        for node in self._slots.update(listed, [node for node in listed if listed[node]]):
            if self._asks_partition:
                query = partial(self._codec.make_query, node, self._query_timeouts[node])
                on_reply = partial(self._post, self._on_query_reply, node, time.time())
                self._transport.send(query, on_reply)
            else:
                self._slots.request(node, None)
        for slot, holder in enumerate(self._slots.nodes):
            if holder is not None and not self._slots.is_online(holder):
                self._vacate(slot, DISCONNECTED)
        self._fill_slots()

    def _on_query_reply(self, node: int, sent: float, reply: Message | str) -> None:
        """Let a node that has answered the partition query become a worker, if there is room.

        An error from a ClientApp without a query handler also counts as an answer.
        """
        failure = read_failure(reply)
        if failure and failure.code != CLIENT_APP_ERROR:
            if failure.reason == EXPIRED:  # the node may be busy, or installing dependencies
                self._query_timeouts[node] *= 2
            elif failure.reason != DISCONNECTED:
                self._query_error = f"node {node}: {failure.reason}"
            delay = 0.0
            if failure.code:  # every query starts a ClientApp process
                LOG.warning("node %d will be queried again: %s", node, failure.reason)
                delay = self._query_delays.get(node, 0.0)
                self._query_delays[node] = min(max(2 * delay, 1.0), _MAX_QUERY_DELAY)
            self._query_due[node] = time.monotonic() + delay
            return
        self._query_delays.pop(node, None)
        self._query_due.pop(node, None)
        self._reader.record_query(node, sent, reply)
        self._slots.request(node, read_partition(reply))
        self._fill_slots(node)

    def _fill_slots(self, newcomer: int | None = None) -> None:
        """Assign waiting nodes to workers without one, and report those workers as joined."""
        for slot, before in self._slots.assign(newcomer):
            if before is not None:
                self._abandon_jobs(slot, "another node took its slot")
            self._failed_slots.discard(slot)
            for index in self._slot_workers(slot):
                self._workers[index].health.failures = 0
                node = str(self._slots.nodes[slot])
                LOG.info("worker %d is node %s", index, node)
                self._reader.bind_worker(index, self._slots.nodes[slot])
                self._nodes.append([index, node, self._clock()])
                self._events.append(Joined(index))

    def _vacate(self, slot: int, reason: str, forget: bool = True) -> None:
        """Detach the node from a worker slot, and abandon its jobs for `reason`.

        With `forget`, the node counts as new if it reappears.
        """
        self._last_activity = time.monotonic()
        self._abandon_jobs(slot, reason)
        if forget:
            self._slots.forget(self._slots.nodes[slot])
        self._slots.nodes[slot] = None
        self._fill_slots()

    def _abandon_jobs(self, slot: int, reason: str) -> None:
        """Report the workers of the node in `slot` as offline, and all their jobs as lost."""
        for index in self._slot_workers(slot):
            LOG.warning("worker %d is offline: %s", index, reason)
            worker = self._workers[index]
            jobs = [worker.running] if worker.running else []
            jobs += [job for job, _ in worker.waiting]
            worker.running = None
            worker.waiting.clear()
            self._events += [failed_arrival(job, reason, offline=True) for job in jobs]
            if not jobs:
                self._events.append(Left(index))

    def _slot_workers(self, slot: int) -> range:
        """Return the indices of the workers that run on the node in `slot`."""
        return range(slot * self._per_node, (slot + 1) * self._per_node)

    def _get_node(self, worker: int) -> int | None:
        """Return the ID of a worker's node, or None."""
        return self._slots.nodes[worker // self._per_node]

    # Job dispatch and completion

    def _send_next(self, index: int) -> None:
        """Send the next job that has not been canceled, if the worker is idle.

        A node always finishes a canceled job. Jobs sent in the meantime would queue behind it and
        be canceled before their turn, so a node that was slow once would never catch up.
        """
        worker, node = self._workers[index], self._get_node(index)
        while worker.waiting and worker.waiting[0][0].status != JobStatus.IN_FLIGHT:
            worker.waiting.popleft()
        while worker.waiting and worker.running is None:
            job, x = worker.waiting.popleft()
            if job.status == JobStatus.IN_FLIGHT:
                timeout = worker.health.timeout
                worker.running = job
                worker.requested_at = self._clock()
                worker.expires_at = worker.requested_at + timeout + _GRACE
                self._transport.send(
                    partial(self._make_request, job, node, x, timeout),
                    partial(self._on_reply, job, node, x),
                    partial(self._on_sent, job),
                )

    def _make_request(
        self, job: Job, node: int | None, x: np.ndarray, timeout: float
    ) -> Message | None:
        """Return a job's message, or None if it was canceled. Runs in the sending thread."""
        if job.status != JobStatus.IN_FLIGHT:
            self._post(self._finish_canceled, job)
            return None
        return self._codec.make_job(node, job.read_step, x, timeout)

    def _on_sent(self, job: Job) -> None:
        """Record the earliest time at which the node can start the job."""
        job.start_time = self._clock()

    def _on_reply(self, job: Job, node: int | None, x: np.ndarray, reply: Message | str) -> None:
        """Parse a reply unless its job was canceled. Runs in the receiving thread."""
        self._reader.record_times(job, node, reply)
        if job.status == JobStatus.IN_FLIGHT:
            self._post(self._on_result, job, node, self._reader.read(job, x, reply))
        else:
            self._post(self._finish_canceled, job)

    def _finish_canceled(self, job: Job) -> None:
        """Release the worker of a canceled job and send its next job."""
        if self._workers[job.worker].running is job:
            self._workers[job.worker].running = None
            self._send_next(job.worker)

    def _on_result(self, job: Job, node: int | None, result: ClientUpdate | ReplyFailure) -> None:
        """Process the update or the failure of a job."""
        worker = self._workers[job.worker]
        if worker.running is not job:
            return  # abandoned, or its node has disconnected
        if isinstance(result, ReplyFailure):
            if result.reason == DISCONNECTED and self._get_node(job.worker) == node:
                self._vacate(job.worker // self._per_node, DISCONNECTED)
            else:
                if result.reason == EXPIRED:
                    worker.health.record_timeout(worker.health.timeout)
                self._fail(job.worker, job, result.reason)
            return
        self._last_activity = time.monotonic()
        self._has_delivered = True
        worker.health.record_duration(self._clock() - worker.requested_at)
        worker.health.failures = 0
        worker.running = None
        if self._reader.n_examples[job.worker] == 0 and job.worker not in self._empty_workers:
            self._empty_workers.add(job.worker)
            LOG.warning("worker %d reported 0 examples, so its updates have weight 0", job.worker)
        self.metrics[job.row] = result.metrics
        self._events.append(_Reply(job, result))
        self._send_next(job.worker)

    def _fail(self, index: int, job: Job, reason: str) -> None:
        """Report a job as lost, and remove its node after too many consecutive failures."""
        worker = self._workers[index]
        worker.running = None
        offline = worker.health.record_failure()
        lost = failed_arrival(job, reason, offline)
        LOG.warning("job lost: %s", lost.failure)
        self._events.append(lost._replace(nonfinite=reason == NOT_FINITE))
        if offline:
            self._failed_slots.add(index // self._per_node)
            self._vacate(index // self._per_node, reason, forget=False)
        else:
            self._send_next(index)
