"""Trace tables of decentralized runs, both simulated and real."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np

from asgrad.kernels.timestamps import latest_tied
from asgrad.methods.gossip import Gossip
from asgrad.methods.graphs import Network
from asgrad.trace import JobStatus
from asgrad.trace.tables import NEVER, Absences, Contributions, Jobs, Mixings, Tables


class GossipJobs(NamedTuple):
    """The jobs of a decentralized run, possibly including some after its end."""

    worker: np.ndarray
    started: np.ndarray
    ended: np.ndarray
    done: np.ndarray
    """Time at which the worker could continue; infinity or past the end if it never could."""
    draw: np.ndarray
    read_step: np.ndarray
    step: np.ndarray
    """The step that uses the job, if the run reaches that step."""
    lost: np.ndarray
    """Time at which the job was lost with its worker; infinity if it was not."""


class GossipRecord(NamedTuple):
    """The record of a decentralized run, from which its trace is built."""

    jobs: GossipJobs
    step_times: np.ndarray
    """Times of all steps up to the end of the run."""
    end_time: float
    stopped_by: str
    mixings: Mixings
    missed: MissedSteps


class MissedSteps(NamedTuple):
    """Ranges of steps that were taken without a worker, one row per outage."""

    worker: np.ndarray
    """int64: index of the worker."""
    first: np.ndarray
    """int64: the first step that the worker missed."""
    back: np.ndarray
    """int64: the first step in which it participated again."""
    silent: np.ndarray
    """int64: the first step without its message, which it may have sent before failing."""

    @classmethod
    def empty(cls) -> MissedSteps:
        """Return the table of a run in which no worker missed a step."""
        return cls(*np.zeros((4, 0), np.int64))

    def count_missing(self, steps: np.ndarray) -> np.ndarray:
        """Return the number of workers that missed each of `steps`."""
        left, returned = np.sort(self.first), np.sort(self.back)
        return np.searchsorted(left, steps, "right") - np.searchsorted(returned, steps, "right")


def make_absences(outages: np.ndarray, end: float) -> Absences:
    """Return the trace's table of offline periods for a run that ends at the time `end`.

    `outages` has the rows worker, begin and end, as returned by `outages_until`.
    """
    worker, begin, back = outages[:, np.argsort(outages[1], kind="stable")]
    return Absences(worker.astype(np.int32), begin, np.where(back <= end, back, np.nan))


def make_gossip_tables(
    record: GossipRecord, n_workers: int, turns: int, absences: Absences
) -> Tables:
    """Return the trace tables of the completed steps and the jobs that started before the end."""
    n_steps, end = record.step_times.size, record.end_time
    indices = np.flatnonzero(_has_started(record.jobs, n_steps, end))
    indices = indices[np.argsort(record.jobs.started[indices], kind="stable")]
    columns = (column[indices] for column in record.jobs)
    worker, started, ended, done, draw, read_step, step, lost_at = columns
    lost = lost_at <= end
    used = (step < n_steps) & np.isinf(lost_at)
    has_ended = used | (ended <= end)
    is_done = used | (done <= end)
    ended = np.minimum(ended, done)  # for simultaneous events, use the earlier timestamp
    waited = has_ended & (done > ended)  # for messages from neighbors
    ended = np.where(has_ended, ended, np.nan)
    jobs = Jobs(
        worker=worker.astype(np.int32),
        read_step=np.minimum(read_step, n_steps),  # fast nodes can be ahead of the last step
        draw=draw,
        assign_time=started,
        start_time=started,
        arrival_time=np.where(lost, lost_at, np.where(is_done, done, np.nan)),
        fate=np.select(
            [used, lost], [JobStatus.APPLIED, JobStatus.LOST], JobStatus.IN_FLIGHT
        ).astype(np.int8),
    )
    if waited.any():
        jobs = jobs._replace(finish_time=ended)
    rows = np.flatnonzero(used)
    rows = rows[np.argsort(step[rows], kind="stable")]
    contributions = Contributions(
        job=rows,
        entry=np.full(rows.size, -1, np.int32),
        first_step=step[rows],
        end_step=step[rows] + 1,
        weight=1.0 / ((n_workers - record.missed.count_missing(step[rows])) * turns),
    )
    return Tables(jobs, contributions, record.step_times, absences, record.mixings)


def _has_started(jobs: GossipJobs, n_steps: int, end: float) -> np.ndarray:
    """Return a mask of the jobs that started by the time `end`.

    Of the jobs that start exactly at `end`, at most one per worker is included.
    """
    mask = (jobs.step < n_steps) & np.isfinite(jobs.started) | (jobs.started < end)
    last = np.flatnonzero(~mask & (jobs.started <= latest_tied(np.array([end]))))
    mask[last[np.unique(jobs.worker[last], return_index=True)[1]]] = True
    return mask


def round_step_times(done: np.ndarray, turns: int) -> np.ndarray:
    """Return the time at which the last node completed each step, given each round's times."""
    last = done[turns - 1 :: turns]
    return np.maximum.accumulate(last.max(axis=1)) if last.size else np.zeros(0)


def record_rounds(
    method: Gossip, constants: Mapping[str, float], network: Network, round_times: np.ndarray,
    step_times: np.ndarray, end: float, stopped_by: str,
) -> GossipRecord:  # fmt: skip
    """Return the record of a round-based run that ends at `end`.

    `round_times`, of shape (3, n_rounds, n_workers), holds the times at which each worker started a
    round, had its gradient, and could continue, or infinity if it did not. If workers can fail, a
    fourth array holds the failure times. A worker that misses a round never starts it.
    """
    n, turns = network.n_nodes, method.turns(constants)
    rounds = np.repeat(np.arange(round_times.shape[1]), n)
    lost, missed = np.full(round_times.shape[1:], np.inf), MissedSteps.empty()
    if len(round_times) > 3:
        lost = round_times[3]
        missed = _find_missed_steps(method, round_times[0], lost, turns)
    jobs = GossipJobs(
        worker=np.tile(np.arange(n), round_times.shape[1]),
        started=round_times[0].ravel(),
        ended=round_times[1].ravel(),
        done=round_times[2].ravel(),
        draw=rounds,
        read_step=rounds // turns,
        step=rounds // turns + method.lag,
        lost=lost.ravel(),
    )
    return GossipRecord(
        jobs=jobs,
        step_times=np.minimum(step_times, end),
        end_time=end,
        stopped_by=stopped_by,
        mixings=make_mixings(method, constants, network, step_times.size, missed),
        missed=missed,
    )


def _find_missed_steps(
    method: Gossip, started: np.ndarray, lost: np.ndarray, turns: int
) -> MissedSteps:
    """Return the steps that workers missed, with `turns` rounds per step."""
    n_rounds, n = started.shape
    online = np.ones((n_rounds + 2, n), bool)  # padded before and after the run
    online[1:-1] = np.isfinite(started) & np.isinf(lost)
    fails = np.zeros((n_rounds + 1, n), bool)  # it may fail again before its next step
    fails[:-1] = np.isfinite(lost)
    worker, first = np.nonzero((~online[1:] & (online[:-1] | fails)).T)
    _, back = np.nonzero((~online[:-1] & (online[1:] | fails)).T)
    has_sent = np.isfinite(lost[first, worker]) & (not method.sends_last)
    first //= turns
    return MissedSteps(
        worker, first, np.where(back < n_rounds, back // turns, NEVER), first + has_sent
    )


def with_interrupted(jobs: GossipJobs, outages: np.ndarray) -> GossipJobs:
    """Return `jobs` plus the attempts that an outage interrupted and that were restarted.

    `outages` has the rows worker, begin and end, as returned by `outages_until`.
    """
    order = np.lexsort((jobs.started, jobs.worker))
    first = np.searchsorted(jobs.worker[order], np.arange(int(jobs.worker.max()) + 2))
    rows, since, until = [], [], []
    before = (-1, 0.0)
    for worker, begin, back in outages.T.tolist():
        worker_jobs = order[first[int(worker)] : first[int(worker) + 1]]
        index = int(np.searchsorted(jobs.started[worker_jobs], back))
        free = before[1] if before[0] == worker else 0.0
        if index:
            free = max(free, jobs.done[worker_jobs[index - 1]])
        if index < worker_jobs.size and free < begin:
            rows.append(worker_jobs[index])
            since.append(free)
            until.append(begin)
        before = (worker, back)
    never = np.full(len(rows), np.inf)
    interrupted = GossipJobs(*(column[rows] for column in jobs))._replace(
        started=np.array(since), ended=never, done=never, lost=np.array(until)
    )
    return GossipJobs(*map(np.append, jobs, interrupted, strict=True))


def make_mixings(
    method: Gossip, constants: Mapping[str, float], network: Network, n_steps: int,
    missed: MissedSteps | None = None,
) -> Mixings:  # fmt: skip
    """Return the mixings table: all edges, in every step or in every H-th step.

    Edges of the workers in `missed` are omitted, except in a step for which the worker sent its
    message before failing.
    """
    missed = missed or MissedSteps.empty()
    turns, period = method.turns(constants), method.period(constants)
    every = max(1, period // turns)
    edges, weights = network.edges, network.weights
    if not method.own_models:  # gradients are reduced and broadcast along the tree
        tree = network.tree
        edges = np.stack([tree.parent[tree.order[1:]], tree.order[1:]], axis=1)
        weights = np.zeros(len(edges))
    if every == 1:
        changes = np.unique(np.concatenate([[0], missed.silent, missed.back]))
        first = changes[changes < n_steps]
        end = np.append(first[1:], n_steps)[: first.size]
    else:
        first = np.arange(every - 1, n_steps, every)
        end = first + 1
    changed = np.zeros((first.size + 1, network.n_nodes), np.int32)
    for steps, sign in ((missed.silent, 1), (missed.back, -1)):
        np.add.at(changed, (np.searchsorted(first, steps), missed.worker), sign)
    offline = np.cumsum(changed, axis=0)[:-1]
    online = (offline[:, edges[:, 0]] == 0) & (offline[:, edges[:, 1]] == 0)

    def expand(column: np.ndarray | int, dtype: str) -> np.ndarray:
        return np.broadcast_to(column, online.shape)[online].astype(dtype)

    return Mixings(
        worker=expand(edges[:, 0], "int32"),
        other=expand(edges[:, 1], "int32"),
        first_step=expand(first[:, None], "int64"),
        end_step=expand(end[:, None], "int64"),
        weight=expand(weights, "float64"),
        vectors=expand(
            method.n_sent * max(1, turns // period) * method.exchanges(constants), "int32"
        ),
    )


def record_pairs(
    columns: Sequence[np.ndarray], in_flight: tuple[np.ndarray, np.ndarray], end: float,
    stopped_by: str, absences: Absences, lost: np.ndarray,
) -> GossipRecord:  # fmt: skip
    """Return the record of a pairwise run: one job per step, plus the jobs `in_flight`.

    `columns` holds, per step, the node, its partner, the start and end of its gradient, and the
    time of the exchange. `in_flight` holds the start and end of each worker's last job, and `lost`
    the time at which that job was lost, or infinity.
    """
    node, other, started, ended, done = columns
    n, n_steps = in_flight[0].size, node.size
    done = np.minimum(np.maximum.accumulate(done), end)
    started, ended = np.minimum(started, done), np.minimum(ended, done)  # undo rounding in ties
    worker = np.append(node, np.arange(n))
    # A node's jobs are sequential: each reads the model of the step that used the previous one.
    order = np.argsort(worker, kind="stable")
    same = np.diff(worker[order], prepend=-1) == 0
    read_step = np.zeros(worker.size, np.int64)
    read_step[order[same]] = order[np.flatnonzero(same) - 1] + 1
    rank = np.arange(order.size) - np.maximum.accumulate(np.where(same, 0, np.arange(order.size)))
    draw = np.empty(worker.size, np.int64)
    draw[order] = rank
    has_partner = node != other
    steps = np.flatnonzero(has_partner)
    first, back = absences.steps(done)
    jobs = GossipJobs(
        worker=worker,
        started=np.append(started, in_flight[0]),
        ended=np.append(ended, in_flight[1]),
        done=np.append(done, np.full(n, np.inf)),
        draw=draw,
        read_step=read_step,
        step=np.append(np.arange(n_steps), np.full(n, n_steps)),
        lost=np.append(np.full(n_steps, np.inf), lost),
    )
    return GossipRecord(
        jobs=jobs,
        step_times=done,
        end_time=end,
        stopped_by=stopped_by,
        mixings=Mixings(
            worker=node[has_partner].astype(np.int32),
            other=other[has_partner].astype(np.int32),
            first_step=steps,
            end_step=steps + 1,
            weight=np.full(steps.size, 0.5),
            vectors=np.ones(steps.size, np.int32),
        ),
        missed=MissedSteps(absences.worker.astype(np.int64), first, back, first),
    )
