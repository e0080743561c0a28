"""What a run without a server was, in the columns of a trace; in virtual time or in a real one."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from asgrad.gossip import Gossip
from asgrad.graphs import Network
from asgrad.kernels.timestamps import latest_tied
from asgrad.trace import JobStatus
from asgrad.trace.tables import NEVER, Absences, Contributions, Jobs, Mixings, Tables


class GossipJobs(NamedTuple):
    """The jobs of a run that was played a little beyond its end."""

    worker: np.ndarray
    started: np.ndarray
    ended: np.ndarray
    done: np.ndarray
    """When each worker could go on; infinity, or after the end, if it could not before."""
    draw: np.ndarray
    read_step: np.ndarray
    step: np.ndarray
    """Which step uses each, if there is one."""
    lost: np.ndarray
    """When each was lost with its worker; infinity if it was not."""


class GossipRecord(NamedTuple):
    """What a run was."""

    work: GossipJobs
    step_times: np.ndarray
    """Of all steps up to the end."""
    end_time: float
    stopped_by: str
    mixings: Mixings
    gone: MissedSteps


class MissedSteps(NamedTuple):
    """Workers that the others went on without, a row for each time."""

    worker: np.ndarray
    """int64."""
    first: np.ndarray
    """int64: the first step in which it had no part."""
    back: np.ndarray
    """int64: the first in which it had one again."""
    silent: np.ndarray
    """int64: the first in which it told nothing: it may have done so before it was lost."""

    @classmethod
    def nobody(cls) -> MissedSteps:
        """Return what it is where all have stayed."""
        return cls(*np.zeros((4, 0), np.int64))

    def n_gone(self, steps: np.ndarray) -> np.ndarray:
        """Return how many workers had no part in each of some steps."""
        left, returned = np.sort(self.first), np.sort(self.back)
        return np.searchsorted(left, steps, "right") - np.searchsorted(returned, steps, "right")


def make_absences(away: np.ndarray, end: float) -> Absences:
    """Return the table of who was away, from what `outages_until` returns; a run ends at `end`."""
    worker, begin, back = away[:, np.argsort(away[1], kind="stable")]
    return Absences(worker.astype(np.int32), begin, np.where(back <= end, back, np.nan))


def make_gossip_tables(played: GossipRecord, n_workers: int, turns: int, absences: Absences) -> Tables:
    """Return the tables of a run: what has begun by its end, and the steps it came to."""
    n_steps, end = played.step_times.size, played.end_time
    kept = np.flatnonzero(_has_begun(played.work, n_steps, end))
    kept = kept[np.argsort(played.work.started[kept], kind="stable")]
    columns = (column[kept] for column in played.work)
    worker, started, ended, done, draw, read_step, step, gone = columns
    lost = gone <= end
    used = (step < n_steps) & np.isinf(gone)
    has_ended = used | (ended <= end)
    is_done = used | (done <= end)
    ended = np.minimum(ended, done)  # of two at one moment the first says when that is
    waited = has_ended & (done > ended)  # for messages, or for a neighbour to send one
    ended = np.where(has_ended, ended, np.nan)
    jobs = Jobs(
        worker=worker.astype(np.int32),
        read_step=np.minimum(read_step, n_steps),  # some are ahead of the slowest
        draw=draw,
        assign_time=started,
        start_time=started,
        arrival_time=np.where(lost, gone, np.where(is_done, done, np.nan)),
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
        weight=1.0 / ((n_workers - played.gone.n_gone(step[rows])) * turns),
    )
    return Tables(jobs, contributions, played.step_times, absences, played.mixings)


def _has_begun(work: GossipJobs, n_steps: int, end: float) -> np.ndarray:
    """Say of each job whether it had begun by the end; of those that begin with it one a worker."""
    begun = (work.step < n_steps) & np.isfinite(work.started) | (work.started < end)
    last = np.flatnonzero(~begun & (work.started <= latest_tied(np.array([end]))))
    begun[last[np.unique(work.worker[last], return_index=True)[1]]] = True
    return begun


def round_step_times(done: np.ndarray, turns: int) -> np.ndarray:
    """Return when the last node had come to the end of each step, from when each had of rounds."""
    last = done[turns - 1 :: turns]
    return np.maximum.accumulate(last.max(axis=1)) if last.size else np.zeros(0)


def record_rounds(
    method: Gossip, bound: Mapping[str, float], network: Network, known: np.ndarray,
    step_times: np.ndarray, end: float, why: str,
) -> GossipRecord:  # fmt: skip
    """Return a run up to its end.

    `known`, of shape (3, n_rounds, n_workers), is when each worker began each round, had its
    gradient, and could go on; infinity where it did not. Where workers may be gone, there is a
    fourth: when each was lost in a round. One that has no part in a round has not begun it.
    """
    n, turns = network.n_nodes, method.turns(bound)
    rounds = np.repeat(np.arange(known.shape[1]), n)
    lost, gone = np.full(known.shape[1:], np.inf), MissedSteps.nobody()
    if len(known) > 3:
        lost, gone = known[3], _gone(method, known[0], known[3], turns)
    work = GossipJobs(
        worker=np.tile(np.arange(n), known.shape[1]),
        started=known[0].ravel(),
        ended=known[1].ravel(),
        done=known[2].ravel(),
        draw=rounds,
        read_step=rounds // turns,
        step=rounds // turns + method.lag,
        lost=lost.ravel(),
    )
    return GossipRecord(
        work=work,
        step_times=np.minimum(step_times, end),
        end_time=end,
        stopped_by=why,
        mixings=make_mixings(method, bound, network, step_times.size, gone),
        gone=gone,
    )


def _gone(method: Gossip, started: np.ndarray, lost: np.ndarray, turns: int) -> MissedSteps:
    """Return in which steps workers had no part, a step being so many rounds."""
    n_rounds, n = started.shape
    there = np.ones((n_rounds + 2, n), bool)  # before the run, and after it
    there[1:-1] = np.isfinite(started) & np.isinf(lost)
    goes = np.zeros((n_rounds + 1, n), bool)  # maybe again, before it had a part in any step
    goes[:-1] = np.isfinite(lost)
    worker, first = np.nonzero((~there[1:] & (there[:-1] | goes)).T)
    _, back = np.nonzero((~there[:-1] & (there[1:] | goes)).T)
    told = np.isfinite(lost[first, worker]) & (not method.tells_late)
    first //= turns
    return MissedSteps(worker, first, np.where(back < n_rounds, back // turns, NEVER), first + told)


def with_interrupted(work: GossipJobs, away: np.ndarray) -> GossipJobs:
    """Return the jobs of a run, and those that workers lost and then began anew.

    `away` is as `outages_until` returns it.
    """
    order = np.lexsort((work.started, work.worker))
    first = np.searchsorted(work.worker[order], np.arange(int(work.worker.max()) + 2))
    rows, since, until = [], [], []
    before = (-1, 0.0)
    for who, begin, back in away.T.tolist():
        mine = order[first[int(who)] : first[int(who) + 1]]
        place = int(np.searchsorted(work.started[mine], back))
        free = before[1] if before[0] == who else 0.0
        if place:
            free = max(free, work.done[mine[place - 1]])
        if place < mine.size and free < begin:
            rows.append(mine[place])
            since.append(free)
            until.append(begin)
        before = (who, back)
    again = {name: getattr(work, name)[rows] for name in ("worker", "draw", "read_step", "step")}
    never = np.full(len(rows), np.inf)
    again |= {"started": np.array(since), "ended": never, "done": never, "lost": np.array(until)}
    both = {name: np.append(getattr(work, name), column) for name, column in again.items()}
    return work._replace(**both)


def make_mixings(
    method: Gossip, bound: Mapping[str, float], network: Network, n_steps: int,
    gone: MissedSteps | None = None,
) -> Mixings:  # fmt: skip
    """Return who mixed in which steps: all edges, in all steps or in every H-th, but for those of
    workers that were `gone`; what they had told in the step in which they went still counts."""
    gone = gone or MissedSteps.nobody()
    turns, period = method.turns(bound), method.period(bound)
    every = max(1, period // turns)
    edges, weights = network.edges, network.weights
    if not method.own_models:  # gradients are gathered along the tree, and spread
        tree = network.tree
        edges = np.stack([tree.parent[tree.order[1:]], tree.order[1:]], axis=1)
        weights = np.zeros(len(edges))
    if every == 1:
        changes = np.unique(np.concatenate([[0], gone.silent, gone.back]))
        first = changes[changes < n_steps]
        end = np.append(first[1:], n_steps)[: first.size]
    else:
        first = np.arange(every - 1, n_steps, every)
        end = first + 1
    changed = np.zeros((first.size + 1, network.n_nodes), np.int32)
    for steps, sign in ((gone.silent, 1), (gone.back, -1)):
        np.add.at(changed, (np.searchsorted(first, steps), gone.worker), sign)
    away = np.cumsum(changed, axis=0)[:-1]
    there = (away[:, edges[:, 0]] == 0) & (away[:, edges[:, 1]] == 0)

    def told(column: Any, kind: str) -> np.ndarray:
        return np.broadcast_to(column, there.shape)[there].astype(kind)

    return Mixings(
        worker=told(edges[:, 0], "int32"),
        other=told(edges[:, 1], "int32"),
        first_step=told(first[:, None], "int64"),
        end_step=told(end[:, None], "int64"),
        weight=told(weights, "float64"),
        vectors=told(method.n_sent * max(1, turns // period), "int32"),
    )


def record_pairs(
    columns: Sequence[np.ndarray], under_way: tuple[np.ndarray, np.ndarray], end: float, why: str,
    absences: Absences, lost: np.ndarray,
) -> GossipRecord:  # fmt: skip
    """Return a run of meetings: a job for every step, and those that were `in_flight`.

    The columns are who met whom in each step, when its gradient was begun and there, and the moment
    of the meeting; under way is what each worker had begun, and when it is to end; `lost` is
    when each lost that, or infinity.
    """
    node, other, started, ended, done = columns
    n, n_steps = under_way[0].size, node.size
    done = np.minimum(np.maximum.accumulate(done), end)
    started, ended = np.minimum(started, done), np.minimum(ended, done)  # one moment, but rounded
    worker = np.append(node, np.arange(n))
    # A node's jobs follow one another: each begins with the step that used the last.
    order = np.argsort(worker, kind="stable")
    same = np.diff(worker[order], prepend=-1) == 0
    read_step = np.zeros(worker.size, np.int64)
    read_step[order[same]] = order[np.flatnonzero(same) - 1] + 1
    place = np.arange(order.size) - np.maximum.accumulate(np.where(same, 0, np.arange(order.size)))
    draw = np.empty(worker.size, np.int64)
    draw[order] = place
    met = node != other
    steps = np.flatnonzero(met)
    first, back = absences.steps(done)
    work = GossipJobs(
        worker=worker,
        started=np.append(started, under_way[0]),
        ended=np.append(ended, under_way[1]),
        done=np.append(done, np.full(n, np.inf)),
        draw=draw,
        read_step=read_step,
        step=np.append(np.arange(n_steps), np.full(n, n_steps)),
        lost=np.append(np.full(n_steps, np.inf), lost),
    )
    return GossipRecord(
        work=work,
        step_times=done,
        end_time=end,
        stopped_by=why,
        mixings=Mixings(
            worker=node[met].astype(np.int32),
            other=other[met].astype(np.int32),
            first_step=steps,
            end_step=steps + 1,
            weight=np.full(steps.size, 0.5),
            vectors=np.ones(steps.size, np.int32),
        ),
        gone=MissedSteps(absences.worker.astype(np.int64), first, back, first),
    )
