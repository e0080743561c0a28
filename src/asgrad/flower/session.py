"""The nodes of one live run, as its server deals with them."""

from __future__ import annotations

import logging
import math
import queue
import statistics
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import numpy as np

from asgrad.errors import AsgradError, mention
from asgrad.flower.messages import MessageCodec, read_partition
from asgrad.flower.node_ids import NodeSlots
from asgrad.flower.replies import CLIENT_APP_ERROR, ReplyReader, ReplyFailure, read_failure
from asgrad.flower.transport import GridTransport
from asgrad.trace import JobStatus
from asgrad.training.workers.base import (
    POLL_INTERVAL,
    NOT_FINITE,
    Arrival,
    Job,
    Joined,
    Left,
    WorkerHealth,
    RunContext,
    Session,
    failed_arrival,
    run_pending_calls,
)

LOG = logging.getLogger("flwr")
"""Flower's own, which `flwr log` shows."""
_MIN_POLL_INTERVAL, _MOST_PAUSE = 0.1, 2.0  # seconds between two looks for replies
_GRACE = 30.0
"""Seconds past its deadline after which a job is given up though Flower says nothing."""
_GONE = 5
_LATE = (3, 4, _GONE)
"""Flower's error codes: there is no node; no reply within the message's time."""


@dataclass
class _NodeWorker:
    """What the server knows of one worker."""

    record: WorkerHealth
    running: Job | None = None
    requested_at: float = math.nan
    """When it was given the job that runs, on the run's clock."""
    expires_at: float = math.inf
    """When that is given up, if nothing is heard of it."""
    waiting: deque[tuple[Job, np.ndarray]] = field(default_factory=deque)


class FlowerSession(Session):
    """The nodes of one run.

    What the threads of the mail hear waits in a queue of things to do, which `wait` empties: all
    that changes is changed by the thread that runs `train`.

    Parameters
    ----------
    grid : flwr.serverapp.Grid
    context : RunContext
    letters : Letters
    deliveries : Deliveries
    records : list of Record
        One a worker.
    jobs_per_node : int
        So many workers are one node.
    wait_timeout, asks_partition
        As in `SuperNodes`.
    """

    sends = True

    def __init__(
        self,
        grid: Any,
        context: RunContext,
        letters: MessageCodec,
        deliveries: ReplyReader,
        records: list[WorkerHealth],
        jobs_per_node: int,
        wait_timeout: float,
        asks_partition: bool,
    ):
        self._asks = asks_partition
        self._clock, self._letters, self._deliveries = context.clock, letters, deliveries
        self._per_node, self._patience = jobs_per_node, wait_timeout
        self._workers = [_NodeWorker(record) for record in records]
        self._seats = NodeSlots(len(records) // jobs_per_node)
        self._nodes: list[list[Any]] = list((context.kept or {}).get("nodes", []))
        """Which node took which worker's place when."""
        self._seats.previous = {index // jobs_per_node: int(node) for index, node, _ in self._nodes}
        self.metrics: dict[int, dict[str, Any]] = {}
        """What clients said of their jobs, by the job's row in the trace."""
        self._to_do: queue.SimpleQueue[tuple[Callable, tuple]] = queue.SimpleQueue()
        self._happened: list[Arrival | Joined | Left] = []
        self._refusal = ""
        """Why a node that answered is of no use."""
        self._worked_at = time.monotonic()
        """When somebody last delivered something, or was there to do so."""
        self._has_delivered = context.resumed
        self._given_up: set[int] = set()
        """Seats whose nodes have failed too often."""
        self._mail = GridTransport(grid, self._pause, partial(self._later, self._hear), context.interrupt)

    def wait_for_nodes(self, began: float) -> None:
        """Wait for nodes on all seats, or as long as there is patience, until the clock starts."""
        end, n_before = time.monotonic() + self._patience, len(self._nodes)
        while None in self._seats.nodes and (left := end - time.monotonic()) > 0:
            run_pending_calls(self._to_do, min(left, POLL_INTERVAL))
            self._check_grid()
        self._happened.clear()  # who is there is so from the start
        for place in self._nodes[n_before:]:
            place[2] = began
        self._worked_at = time.monotonic()
        n_seats = len(self._seats.nodes)
        n_there = n_seats - self._seats.nodes.count(None)
        if n_there == 0:
            why = self._refusal or "start SuperNodes, or give more patience"
            raise AsgradError(f"Flower: no node answered within {self._patience:g} s: {why}.")
        if n_there < n_seats:
            text = (
                f"Flower: {n_there} of {n_seats} nodes answered within {self._patience:g} s; the "
                "run begins with them, others may join."
            )
            if self._seats.n_waiting:
                text += (
                    f" {self._seats.n_waiting} more have partitions that are taken: give each node "
                    "a partition-id of its own, from 0 on."
                )
            mention(text, stacklevel=2)

    def submit(self, job: Job, x: np.ndarray) -> bool:
        """Queue a job for its worker; False if no node has its place."""
        if job.work > 1:
            raise AsgradError(
                "Flower: the method says of how many gradients a job is made, which is for the "
                "ClientApp to say; choose another method."
            )
        if self._node_of(job.worker) is None:
            return False
        self._workers[job.worker].waiting.append((job, x))
        self._send_next(job.worker)
        return True

    def wait(self, until: float) -> Sequence[Arrival | Joined | Left]:
        """Return all that has happened, in its order; wait for it as told.

        Raises
        ------
        AsgradError
            If the grid is gone.
        """
        if not self._happened:
            run_pending_calls(self._to_do, min(max(until - self._clock(), 0.0), POLL_INTERVAL))
        self._check_grid()
        for index, worker in enumerate(self._workers):
            job = worker.running
            if job and self._clock() > worker.expires_at:
                if job.fate == JobStatus.IN_FLIGHT:
                    self._fail(index, job, "nothing was heard of it")
                else:
                    self._is_over(job)
        happened, self._happened = self._happened, []
        return happened

    def may_join(self) -> bool:
        """Say whether it is still waited for a node.

        Not where every node has failed, and none has ever delivered: others have the same app.
        """
        if not self._has_delivered and len(self._given_up) == len(self._seats.nodes):
            return False
        return time.monotonic() - self._worked_at < self._patience

    def is_away(self, worker: int) -> bool:
        """Say whether no node has a worker's place."""
        return self._node_of(worker) is None

    def state(self) -> dict[str, Any]:
        """Return which nodes there were, and how many examples each worker has."""
        if self._deliveries.deltas:
            self._deliveries.deltas.cut()
        return {
            "nodes": list(self._nodes),
            "n_examples": list(self._deliveries.n_examples),
            "statistics": self._deliveries.statistics(),
            "deltas": self._deliveries.has_all_deltas,
            "jobs_per_node": self._per_node,
            "weighted_by_key": self._letters.keys.weighted_by,
        }

    def facts(self) -> dict[str, Any]:
        """Return what the trace's header says of these workers."""
        kept = "stored" if self._deliveries.has_all_deltas else "not kept"
        return {"quantity": "delta", "gradients": kept, "nodes": self._nodes}

    def close(self) -> None:
        """Send and take no more; what is under way at a node goes on there."""
        self._mail.close()
        if self._deliveries.deltas:
            self._deliveries.deltas.close()
        self._to_do = queue.SimpleQueue()  # it may hold models

    def _later(self, act: Callable, *arguments: Any) -> None:
        """Have something done by the run's thread."""
        self._to_do.put((act, arguments))

    def _check_grid(self) -> None:
        """Raise if the grid is gone."""
        if self._mail.failure:
            raise AsgradError(f"Flower: the grid is gone: {self._mail.failure}.")

    def _pause(self) -> float:
        """Return the seconds between two looks for replies: a tenth of what a job takes."""
        took = [seconds for worker in self._workers for seconds in worker.record.durations.copy()]
        tenth = statistics.median(took) / 10 if took else 0.0
        return min(max(tenth, _MIN_POLL_INTERVAL), _MOST_PAUSE)

    # Nodes come and go.

    def _hear(self, there: Mapping[int, bool]) -> None:
        """Greet nodes that are new, and let those go that are not there any more."""
        for node in self._seats.update(there, [node for node in there if there[node]]):
            if self._asks:
                hello = partial(self._letters.query, node, self._patience)
                self._mail.send(hello, partial(self._later, self._greeted, node, time.time()))
            else:
                self._seats.request(node, None)
        for seat, held in enumerate(self._seats.nodes):
            if held is not None and not self._seats.is_online(held):
                self._vacate(seat, "its node has gone")
        self._fill_seats()

    def _greeted(self, node: int, sent: float, reply: Any) -> None:
        """Let a node that has answered take a free place.

        One whose ClientApp knows no queries has answered as well, with Flower's error.
        """
        failure = read_failure(reply)
        if failure and failure.code != CLIENT_APP_ERROR:
            if failure.code not in _LATE:  # it may still be installing what the app needs
                self._refusal = f"node {node}: {failure.why}"
            if failure.code in (0, *_LATE):
                self._seats.forget(node)  # greeted anew when it is next seen
            return
        self._deliveries.record_query(node, sent, reply)
        self._seats.request(node, read_partition(reply))
        self._fill_seats(node)

    def _fill_seats(self, newcomer: int | None = None) -> None:
        """Give free places to nodes that wait for one."""
        for seat, before in self._seats.assign(newcomer):
            if before is not None:
                self._lose(seat, "another node has its place")
            self._given_up.discard(seat)
            for index in self._workers_of(seat):
                self._workers[index].record.failures = 0
                node = str(self._seats.nodes[seat])
                LOG.info("worker %d is node %s", index, node)
                self._deliveries.bind_worker(index, self._seats.nodes[seat])
                self._nodes.append([index, node, self._clock()])
                self._happened.append(Joined(index))

    def _vacate(self, seat: int, why: str, forget: bool = True) -> None:
        """Let a node go, with all that it has; with `forget` it is greeted if it comes again."""
        self._worked_at = time.monotonic()
        self._lose(seat, why)
        if forget:
            self._seats.forget(self._seats.nodes[seat])
        self._seats.nodes[seat] = None
        self._fill_seats()

    def _lose(self, seat: int, why: str) -> None:
        """Give up all jobs of a node that is gone."""
        for index in self._workers_of(seat):
            LOG.warning("worker %d is gone: %s", index, why)
            worker = self._workers[index]
            jobs = [worker.running] if worker.running else []
            jobs += [job for job, _ in worker.waiting]
            worker.running = None
            worker.waiting.clear()
            self._happened += [failed_arrival(job, why, gone=True) for job in jobs] or [Left(index)]

    def _workers_of(self, seat: int) -> range:
        """Return the workers that the node of a seat is."""
        return range(seat * self._per_node, (seat + 1) * self._per_node)

    def _node_of(self, worker: int) -> int | None:
        """Return the node that a worker is."""
        return self._seats.nodes[worker // self._per_node]

    # Jobs are sent, and end.

    def _send_next(self, index: int) -> None:
        """Send a worker the next job that is wanted, unless it is at one.

        A node goes on to the end with one that was called off. Others would line up behind that,
        each called off before its turn, and a node that was slow once would never catch up.
        """
        worker, node = self._workers[index], self._node_of(index)
        while worker.waiting and worker.waiting[0][0].fate != JobStatus.IN_FLIGHT:
            worker.waiting.popleft()
        while worker.waiting and worker.running is None:
            job, x = worker.waiting.popleft()
            if job.fate == JobStatus.IN_FLIGHT:
                limit = worker.record.timeout
                worker.running, worker.requested_at = job, self._clock()
                worker.expires_at = worker.requested_at + limit + _GRACE
                self._mail.send(
                    partial(self._written, job, node, x, limit),
                    partial(self._read, job, node, x),
                    partial(self._sent, job),
                )

    def _written(self, job: Job, node: int | None, x: np.ndarray, limit: float) -> Any:
        """Return the message of a job; None if it was called off. Done in the thread that sends."""
        if job.fate != JobStatus.IN_FLIGHT:
            self._later(self._is_over, job)
            return None
        return self._letters.job(node, job.read_step, x, limit)

    def _sent(self, job: Job) -> None:
        """Note that a node may begin a job."""
        job.start_time = self._clock()

    def _read(self, job: Job, node: int | None, x: np.ndarray, reply: Any) -> None:
        """Read a reply to a job, in the thread that has received it, unless it was called off."""
        self._deliveries.record_times(job, node, reply)
        if job.fate == JobStatus.IN_FLIGHT:
            self._later(self._ended, job, node, self._deliveries.read(job, x, reply))
        else:
            self._later(self._is_over, job)

    def _is_over(self, job: Job) -> None:
        """Go on after a job that was called off."""
        if self._workers[job.worker].running is job:
            self._workers[job.worker].running = None
            self._send_next(job.worker)

    def _ended(self, job: Job, node: int | None, found: Any) -> None:
        """Take what a job has brought, or why it has brought nothing."""
        worker = self._workers[job.worker]
        if worker.running is not job:
            return  # given up, or of a node that has gone
        if isinstance(found, ReplyFailure):
            if found.code == _GONE and self._node_of(job.worker) == node:
                self._vacate(job.worker // self._per_node, "its node has gone")
            else:
                why = "no reply in time" if found.code in _LATE else found.why
                self._fail(job.worker, job, why)
            return
        self._worked_at, self._has_delivered = time.monotonic(), True
        worker.record.durations.append(self._clock() - worker.requested_at)
        worker.record.failures = 0
        worker.running = None
        self.metrics[job.row] = found.metrics
        self._happened.append(Arrival(job, found.delta))
        self._send_next(job.worker)

    def _fail(self, index: int, job: Job, why: str) -> None:
        """Give up a worker's job; after too many in a row its node gets no more."""
        worker = self._workers[index]
        worker.running = None
        gone = worker.record.record_failure()
        lost = failed_arrival(job, why, gone)
        LOG.warning("lost: %s", lost.failure)
        self._happened.append(lost._replace(refused=why == NOT_FINITE))
        if gone:
            self._given_up.add(index // self._per_node)
            self._vacate(index // self._per_node, why, forget=False)
        else:
            self._send_next(index)
