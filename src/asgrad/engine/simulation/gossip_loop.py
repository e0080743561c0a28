"""Virtual time without a server: who computes and tells what when, in rounds or in pairs."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Any, NamedTuple

import numpy as np
from numba import typeof, types

from asgrad.engine.simulation.event_queue import TREE, first_leaf, new_tree, reschedule
from asgrad.gossip import Gossip
from asgrad.graphs import Network
from asgrad.kernels import KernelPointer, KernelPointerType, compiled, entry_point, inlined, is_compiled, jitable
from asgrad.kernels.random import Purpose, below, stream_key
from asgrad.kernels.timestamps import from_ordinal
from asgrad.times import Clock
from asgrad.times.base import NO_CHANGES, NO_SLOWING, SECONDS, Changes, Slowing
from asgrad.times.outages import next_change
from asgrad.times.phases import slowness

BAD_DURATION = -1
"""What a loop returns for a job whose time is none; `GossipTiming.refused` says which."""
_TRIES = 1_000_000  # after so many outages on end a gradient is one that never ends


class NextOutages(NamedTuple):
    """The outage that each node is in, or will be in next."""

    changes: Changes
    goes: np.ndarray
    """float64 of shape (n_nodes,): when it goes, or went; infinity if it stays."""
    back: np.ndarray
    """float64, likewise: when it is back."""

    @classmethod
    def of(cls, changes: Changes, n_nodes: int) -> NextOutages:
        """Return what is known before a run."""
        unknown = np.full(n_nodes, -np.inf if changes.own.size else np.inf)
        return cls(changes._replace(own=changes.own.copy()), unknown, unknown.copy())


@inlined
def _look(outlook, key, node, now):
    """Look for the outage of a node that is not over by `now`, which may not fall."""
    while outlook.back[node] <= now and outlook.goes[node] < np.inf:
        outlook.goes[node] = next_change(outlook.changes, key, node)
        outlook.back[node] = next_change(outlook.changes, key, node)


class GossipTiming(NamedTuple):
    """Who talks to whom, and how long it takes."""

    scales: np.ndarray
    shape: float
    key: int
    slowing: Slowing
    latency: np.ndarray
    """float64 of shape (n_nodes,), seconds; empty where messages take no time."""
    sending: np.ndarray
    """float64, likewise: for how long a message occupies each node's link."""
    first: np.ndarray
    """int64 of shape (n_nodes + 1,): the neighbours of i are neighbour[first[i] : first[i + 1]]."""
    neighbor: np.ndarray
    """int64."""
    order: np.ndarray
    """int64: nodes in the order of a tree along which a mean is gathered and spread; empty where
    nodes talk to all their neighbours."""
    parent: np.ndarray
    """int64: in that tree."""
    invalid_job: np.ndarray
    """float64: node, draw and seconds of a job whose time is none."""
    outages: NextOutages
    skips_offline: bool
    """Whether rounds go on without a node that is away, or wait for it."""
    away: np.ndarray
    """int64 of shape (n_nodes,): 1 for those that rounds go on without."""

    @classmethod
    def of(cls, clock: Clock, network: Network, method: Gossip, turns: int) -> GossipTiming:
        """Return what a run needs of its worker times and its graph; a step is so many rounds."""
        size = clock.links["upload" if method.tells_changes else "download"]
        in_tree = not method.own_models
        goes_on = method.fault_tolerant and not method.in_pairs and turns == 1
        ends = np.concatenate([network.edges, network.edges[:, ::-1]])
        ends = ends[np.lexsort((ends[:, 1], ends[:, 0]))]
        nothing = np.zeros(0, np.int64)
        return cls(
            scales=clock.scales,
            shape=float(clock.shape),
            key=int(clock.key),
            slowing=clock.slowing,
            latency=np.ascontiguousarray(clock.links["latency"]),
            sending=method.n_sent * size,
            first=np.searchsorted(ends[:, 0], np.arange(network.n_nodes + 1)),
            neighbor=np.ascontiguousarray(ends[:, 1]),
            order=network.tree.order if in_tree else nothing,
            parent=network.tree.parent if in_tree else nothing,
            invalid_job=np.zeros(3),
            outages=NextOutages.of(clock.changes, network.n_nodes),
            skips_offline=goes_on and clock.changes.own.size > 0,
            away=np.zeros(network.n_nodes, np.int64),
        )


@inlined
def _on_the_way(pace, one, other):
    """Return how long a message takes between two nodes: what the slower of their links does."""
    if pace.latency.size == 0:
        return 0.0
    return max(pace.latency[one] + pace.sending[one], pace.latency[other] + pace.sending[other])


@inlined
def _copy(target, source):
    """target = source; a slice in its place would have to allocate."""
    for i in range(target.size):
        target[i] = source[i]


@inlined
def _through_the_tree(pace, ended, now):
    """Gather what has `ended` in node 0, and spread it: now[i] is when node i has it."""
    _copy(now, ended)
    for at in range(now.size - 1, 0, -1):
        node = pace.order[at]
        above = pace.parent[node]
        now[above] = max(now[above], now[node] + _on_the_way(pace, node, above))
    for at in range(1, now.size):
        node = pace.order[at]
        now[node] = now[pace.parent[node]] + _on_the_way(pace, node, pace.parent[node])


@inlined
def _from_neighbours(pace, sent, ended, now):
    """now[i]: when node i has its own gradient, and what all its neighbours have `sent`."""
    for node in range(now.size):
        if pace.away[node] != 0:
            continue
        done = ended[node]
        for at in range(pace.first[node], pace.first[node + 1]):
            other = pace.neighbor[at]
            done = max(done, sent[other] + _on_the_way(pace, other, node))
        now[node] = done


@jitable
def _compute(seconds, pace, node, draw, start, least):
    """Return since when and until when a node computes a gradient; NaN where its time is none.

    It is to begin at `start`, and to stay for `least` seconds. If it goes before it begins anew
    when it is back, unless the others go on without it.
    """
    for _ in range(_TRIES):
        if not start < np.inf:  # a neighbour never answered, or the node never comes back
            break
        took = seconds(pace.scales, pace.shape, pace.key, node, draw, start)
        took *= slowness(pace.slowing, pace.key, node, draw, start)
        if not took >= 0:
            pace.invalid_job[0], pace.invalid_job[1], pace.invalid_job[2] = node, draw, took
            return start, np.nan
        _look(pace.outages, pace.key, node, start)
        if pace.skips_offline or not pace.outages.goes[node] < start + max(took, least):
            return start, start + took
        start = pace.outages.back[node]
    return np.inf, np.inf


@inlined
def _let_in(pace, now, n_left):
    """Have those take part again who are back before anybody begins the round.

    Where nobody was left, whoever is back first begins it.
    """
    first, first_back = np.inf, np.inf
    for node in range(now.size):
        if pace.away[node] == 0:
            first = min(first, now[node])
        else:
            first_back = min(first_back, now[node])
    if n_left == 0:
        first = first_back
    for node in range(now.size):
        if now[node] <= first:
            pace.away[node] = 0


@jitable
def _begin_round(seconds, pace, draw, is_late, now, started, ended, sent, lost):
    """Have all nodes compute that are there; return how many have a gradient, or BAD.

    `sent` is when each tells its neighbours what it has, or that it is gone.
    """
    n_left = 0
    for node in range(now.size):
        if pace.away[node] != 0:
            started[node] = ended[node] = lost[node] = np.inf
            sent[node] = pace.outages.goes[node]
            continue
        started[node], ended[node] = _compute(seconds, pace, node, draw, now[node], 0.0)
        if np.isnan(ended[node]):
            return BAD_DURATION
        sent[node] = ended[node] if is_late else started[node]
        if not pace.skips_offline:
            n_left += 1
            continue
        lost[node] = np.inf
        if not (started[node] < np.inf and pace.outages.goes[node] < ended[node]):
            n_left += 1
            continue
        ended[node], lost[node] = np.inf, max(now[node], pace.outages.goes[node])
        if is_late:
            sent[node] = lost[node]
        pace.away[node], now[node] = 1, pace.outages.back[node]
    return n_left


def simulate_rounds(
    seconds, pace, round_before, period, is_late, now, started, ended, done, lost
):  # fmt: skip
    """Play rounds: every node computes, and in every period-th round talks to its neighbours.

    `now` is when each node begins the next; `started`, `ended` and `done`, of shape
    (n_rounds, n_nodes), are when it began each, had its gradient, and could go on. A message leaves
    when a round begins, or `is_late`, with the gradient. `lost`, likewise, is when it was lost, and
    so done; it may be any array unless the others go on then. Who was away before a round is done
    at −infinity. Returns how many rounds were played.
    """
    r = tries = 0
    n_left = 1
    while r < started.shape[0]:
        draw = round_before + r
        if pace.skips_offline:
            _let_in(pace, now, n_left)
        n_left = _begin_round(
            seconds, pace, draw, is_late, now, started[r], ended[r], done[r], lost[r]
        )
        if n_left == BAD_DURATION:
            return BAD_DURATION
        if n_left == 0:  # the round begins anew with whoever is back first
            tries += 1
            for node in range(now.size):
                now[node] = now[node] if tries < _TRIES else np.inf
            continue
        if (draw + 1) % period != 0:
            for node in range(now.size):
                if pace.away[node] == 0:
                    now[node] = ended[r, node]
        elif pace.order.size > 0:
            _through_the_tree(pace, ended[r], now)
        else:
            _from_neighbours(pace, done[r], ended[r], now)
        for node in range(now.size):
            if pace.away[node] == 0:
                done[r, node] = now[node]
            else:  # until it is lost it may still have a part in the step
                done[r, node] = lost[r, node] if lost[r, node] < np.inf else -np.inf
        r += 1
    return started.shape[0]


class PairwiseState(NamedTuple):
    """What nodes that meet in pairs are at; the run owns it."""

    tree: np.ndarray
    """The tournament of the moments at which they are ready."""
    other: np.ndarray
    """int64: whom each will meet."""
    draw: np.ndarray
    """int64: its how-many-th gradient each computes."""
    started: np.ndarray
    """float64: since when."""
    ended: np.ndarray
    """float64: until when."""
    stream: np.ndarray
    """int64: key and position of the stream that neighbours are drawn from; how many have begun."""
    outages: NextOutages
    """Of those that others would meet."""

    @classmethod
    def of(cls, n_nodes: int, seed: int, changes: Changes) -> PairwiseState:
        """Return the state before anybody has begun."""
        nobody = np.zeros(n_nodes, np.int64)
        chance = np.array([stream_key(seed, Purpose.METHOD), 0, 0])
        return cls(
            new_tree(n_nodes), nobody, nobody - 1, np.zeros(n_nodes), np.zeros(n_nodes), chance,
            NextOutages.of(changes, n_nodes),
        )  # fmt: skip


@inlined
def _whom(meetings, key, node, now):
    """Return whom a node meets: nobody but itself if the other is away."""
    other = meetings.other[node]
    _look(meetings.outages, key, other, now)
    return node if meetings.outages.goes[other] < now else other


def simulate_pairs(seconds, pace, meetings, until, node, other, started, ended, done):
    """Play meetings, a step each, until there is no more room for them or one comes after `until`.

    At step s node[s] met other[s], with a gradient that it had computed from started[s] to
    ended[s], at the moment done[s]. Returns how many there were.
    """
    n_nodes = meetings.other.size
    waits = n_nodes if meetings.draw[0] < 0 else 0  # who has not begun yet
    count = 0
    while True:
        if waits > 0:
            who, now = n_nodes - waits, 0.0
        else:
            if count == node.size:
                return count
            now = from_ordinal(meetings.tree[1]["finish"])
            if not (now <= until and now < np.inf):
                return count
            who = first_leaf(meetings.tree, now)
            node[count], other[count] = who, _whom(meetings, pace.key, who, now)
            started[count], ended[count] = meetings.started[who], meetings.ended[who]
            done[count] = now
            count += 1
        waits = max(waits - 1, 0)
        meetings.draw[who] += 1
        degree = pace.first[who + 1] - pace.first[who]
        met = who
        if degree > 0:
            met = pace.neighbor[pace.first[who] + below(meetings.stream, degree)]
        way = _on_the_way(pace, who, met)
        began, stopped = _compute(seconds, pace, who, meetings.draw[who], now, way)
        if np.isnan(stopped):
            return BAD_DURATION
        meetings.other[who] = met
        meetings.started[who], meetings.ended[who] = began, stopped
        ready = max(stopped, began + way)
        reschedule(meetings.tree, meetings.stream[2], who, ready)
        meetings.stream[2] += 1


_I, _F, _FF = types.int64[::1], types.float64[::1], types.float64[:, ::1]
_I8, _F8 = np.zeros(1, np.int64), np.zeros(1)
_OUTLOOK = NextOutages(NO_CHANGES, _F8, _F8)
_PACE = typeof(
    GossipTiming(_F8, 1.0, 1, NO_SLOWING, _F8, _F8, _I8, _I8, _I8, _I8, _F8, _OUTLOOK, False, _I8)
)
_MEETINGS = typeof(PairwiseState(np.zeros(1, TREE), _I8, _I8, _F8, _F8, _I8, _OUTLOOK))
_SIGNATURES = {
    simulate_rounds: types.int64(
        KernelPointerType(SECONDS), _PACE, types.int64, types.int64, types.boolean, _F, _FF, _FF, _FF, _FF
    ),
    simulate_pairs: types.int64(KernelPointerType(SECONDS), _PACE, _MEETINGS, types.float64, _I, _I, _F, _F, _F),
}


def bind_loop(loop: Callable[..., int], seconds: Any) -> Callable[..., int]:
    """Return a loop that asks `seconds`: machine code, unless that is plain Python."""
    if not is_compiled(seconds):
        return lambda *rest: loop(seconds, *rest)
    address = KernelPointer(seconds, SECONDS)
    return lambda *rest: _compiled(loop)(address, *rest)


@cache
def _compiled(loop: Callable[..., int]) -> Callable[..., int]:
    """Return a loop as machine code."""
    return entry_point(compiled(_SIGNATURES[loop])(loop), _SIGNATURES[loop])
