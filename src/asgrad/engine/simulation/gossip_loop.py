# mypy: allow-untyped-defs
"""Timing loops of decentralized methods: synchronous rounds and pairwise averaging."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Any, NamedTuple

import numpy as np
from numba import typeof, types

from asgrad.engine.simulation.event_queue import TREE, first_leaf, new_tree, reschedule
from asgrad.kernels import (
    KernelPointer,
    KernelPointerType,
    compiled,
    entry_point,
    inlined,
    is_compiled,
    jitable,
)
from asgrad.kernels.random import Purpose, below, stream_key
from asgrad.kernels.timestamps import from_ordinal
from asgrad.methods.gossip import Gossip
from asgrad.methods.graphs import Network
from asgrad.times import Clock
from asgrad.times.base import NO_CHANGES, NO_SLOWING, SECONDS, Changes, Slowing
from asgrad.times.outages import next_change
from asgrad.times.slowdowns import slowness

BAD_DURATION = -1
"""Returned by a loop if a job's duration is negative or NaN; see `GossipTiming.invalid_job`."""
_MAX_RESTARTS = 1_000_000  # a job interrupted by this many consecutive outages never ends


class NextOutages(NamedTuple):
    """The current or next outage of each node."""

    changes: Changes
    begin: np.ndarray
    """float64 of shape (n_nodes,): start of the outage; infinity if there is none."""
    end: np.ndarray
    """float64 of shape (n_nodes,): end of the outage."""

    @classmethod
    def of(cls, changes: Changes, n_nodes: int) -> NextOutages:
        """Return the outages at the start of a run, before the first one has been drawn."""
        unknown = np.full(n_nodes, -np.inf if changes.own.size else np.inf)
        return cls(changes._replace(own=changes.own.copy()), unknown, unknown.copy())


@inlined
def _advance_outage(outages, key, node, now):
    """Advance to a node's first outage that ends after `now`, which must not decrease."""
    while outages.end[node] <= now and outages.begin[node] < np.inf:
        outages.begin[node] = next_change(outages.changes, key, node)
        outages.end[node] = next_change(outages.changes, key, node)


class GossipTiming(NamedTuple):
    """The communication graph and the timing of computations and messages."""

    scales: np.ndarray
    shape: float
    key: int
    slowing: Slowing
    latency: np.ndarray
    """float64 of shape (n_nodes,): latency in seconds; empty if messages take no time."""
    sending: np.ndarray
    """float64, like `latency`: seconds for which one exchange occupies each node's link."""
    first: np.ndarray
    """int64 of shape (n_nodes + 1,): the neighbors of i are neighbor[first[i] : first[i + 1]]."""
    neighbor: np.ndarray
    """int64: the concatenated adjacency lists."""
    order: np.ndarray
    """int64: the nodes in the order of the reduce-and-broadcast tree; empty if nodes exchange
    messages with all their neighbors.
    """
    parent: np.ndarray
    """int64: each node's parent in that tree."""
    n_children: np.ndarray
    """int64: the number of each node's children in it."""
    invalid_job: np.ndarray
    """float64: node, draw and duration of a job whose duration is invalid."""
    outages: NextOutages
    skips_offline: bool
    """Whether rounds continue without an offline node instead of waiting for it."""
    offline: np.ndarray
    """int64 of shape (n_nodes,): 1 for the nodes that are currently skipped."""

    @classmethod
    def of(cls, clock: Clock, network: Network, method: Gossip, turns: int) -> GossipTiming:
        """Return the timing of a method on a network, with `turns` rounds per step."""
        size = clock.links["upload" if method.tells_changes else "download"]
        in_tree = not method.own_models
        skips_offline = method.fault_tolerant and not method.in_pairs and turns == 1
        ends = np.concatenate([network.edges, network.edges[:, ::-1]])
        ends = ends[np.lexsort((ends[:, 1], ends[:, 0]))]
        first = np.searchsorted(ends[:, 0], np.arange(network.n_nodes + 1))
        if size.size and method.own_models and not method.in_pairs:
            size = size * np.diff(first)  # the messages to all neighbors share the node's link
        empty = np.zeros(0, np.int64)
        return cls(
            scales=clock.scales,
            shape=float(clock.shape),
            key=int(clock.key),
            slowing=clock.slowing,
            latency=np.ascontiguousarray(clock.links["latency"]),
            sending=method.n_sent * size,
            first=first,
            neighbor=np.ascontiguousarray(ends[:, 1]),
            order=network.tree.order if in_tree else empty,
            parent=network.tree.parent if in_tree else empty,
            n_children=np.bincount(network.tree.parent[network.tree.order[1:]])
            if in_tree
            else empty,
            invalid_job=np.zeros(3),
            outages=NextOutages.of(clock.changes, network.n_nodes),
            skips_offline=skips_offline and clock.changes.own.size > 0,
            offline=np.zeros(network.n_nodes, np.int64),
        )


@inlined
def _transfer_time(timing, node, other):
    """Return the transfer time between two nodes, which the slower of their links determines."""
    if timing.latency.size == 0:
        return 0.0
    return max(
        timing.latency[node] + timing.sending[node], timing.latency[other] + timing.sending[other]
    )


@inlined
def _copy(target, source):
    """Copy `source` to `target`; a slice assignment would allocate."""
    for i in range(target.size):
        target[i] = source[i]


@inlined
def _branch_time(timing, node):
    """Return the transfer time between a node and its parent, whose children share its link."""
    if timing.latency.size == 0:
        return 0.0
    parent = timing.parent[node]
    shared = timing.latency[parent] + timing.n_children[parent] * timing.sending[parent]
    return max(shared, timing.latency[node] + timing.sending[node])


@inlined
def _tree_all_reduce(timing, ended, now):
    """Reduce the gradients to node 0 and broadcast the result; node i receives it at now[i]."""
    _copy(now, ended)
    for at in range(now.size - 1, 0, -1):
        node = timing.order[at]
        parent = timing.parent[node]
        now[parent] = max(now[parent], now[node] + _branch_time(timing, node))
    for at in range(1, now.size):
        node = timing.order[at]
        now[node] = now[timing.parent[node]] + _branch_time(timing, node)


@inlined
def _wait_for_neighbors(timing, sent, ended, now):
    """Set now[i] to the time at which node i has its gradient and all its neighbors' messages."""
    for node in range(now.size):
        if timing.offline[node] != 0:
            continue
        done = ended[node]
        for at in range(timing.first[node], timing.first[node + 1]):
            other = timing.neighbor[at]
            done = max(done, sent[other] + _transfer_time(timing, other, node))
        now[node] = done


@jitable
def _time_gradient(seconds, timing, node, draw, start, min_uptime):
    """Return the start and end time of a node's gradient; the end is NaN for an invalid duration.

    The node begins at `start` and must stay online for at least `min_uptime` seconds. If an outage
    interrupts it, it restarts on rejoining, unless rounds skip offline nodes.
    """
    for _ in range(_MAX_RESTARTS):
        if not start < np.inf:  # a neighbor never answered, or the node never rejoins
            break
        duration = seconds(timing.scales, timing.shape, timing.key, node, draw, start)
        duration *= slowness(timing.slowing, timing.key, node, draw, start)
        if not duration >= 0:
            timing.invalid_job[0], timing.invalid_job[1], timing.invalid_job[2] = (
                node, draw, duration
            )  # fmt: skip
            return start, np.nan
        _advance_outage(timing.outages, timing.key, node, start)
        if timing.skips_offline or not (
            timing.outages.begin[node] < start + max(duration, min_uptime)
        ):
            return start, start + duration
        start = timing.outages.end[node]
    return np.inf, np.inf


@inlined
def _readmit(timing, now, n_online):
    """Readmit the offline nodes that rejoin before any node starts the round.

    If no node is online, the first one to rejoin starts the round.
    """
    first, first_back = np.inf, np.inf
    for node in range(now.size):
        if timing.offline[node] == 0:
            first = min(first, now[node])
        else:
            first_back = min(first_back, now[node])
    if n_online == 0:
        first = first_back
    for node in range(now.size):
        if now[node] <= first:
            timing.offline[node] = 0


@jitable
def _begin_round(seconds, timing, draw, is_late, now, started, ended, sent, lost):
    """Start a round on all online nodes; return the number of gradients, or BAD_DURATION.

    `sent` receives the time at which each node sends its message or announces its failure.
    """
    n_online = 0
    for node in range(now.size):
        if timing.offline[node] != 0:
            started[node] = ended[node] = lost[node] = np.inf
            sent[node] = timing.outages.begin[node]
            continue
        started[node], ended[node] = _time_gradient(seconds, timing, node, draw, now[node], 0.0)
        if np.isnan(ended[node]):
            return BAD_DURATION
        sent[node] = ended[node] if is_late else started[node]
        if not timing.skips_offline:
            n_online += 1
            continue
        lost[node] = np.inf
        if not (started[node] < np.inf and timing.outages.begin[node] < ended[node]):
            n_online += 1
            continue
        ended[node], lost[node] = np.inf, max(now[node], timing.outages.begin[node])
        if is_late:
            sent[node] = lost[node]
        timing.offline[node], now[node] = 1, timing.outages.end[node]
    return n_online


def simulate_rounds(
    seconds, timing, first_round, pattern, is_late, now, started, ended, done, lost
):  # fmt: skip
    """Simulate rounds in which every node computes, communicating in every `period`-th round.

    `pattern` is (period, exchanges): a communication consists of that many consecutive exchanges.
    `first_round` is the index of the first round to simulate.

    `now` holds the time at which each node starts its next round. The outputs `started`, `ended`
    and `done`, of shape (n_rounds, n_nodes), receive the times at which a node started a round, had
    its gradient, and could continue. Messages leave at the start of a round or, if `is_late`, once
    the gradient is ready.

    `lost` has the same shape and receives the time at which a node failed, which is also its
    `done`. It is written only if rounds skip offline nodes. A node that was already offline has
    `done` = −infinity.

    Returns the number of simulated rounds, or BAD_DURATION.
    """
    period, exchanges = pattern
    r = tries = 0
    n_online = 1
    while r < started.shape[0]:
        draw = first_round + r
        if timing.skips_offline:
            _readmit(timing, now, n_online)
        n_online = _begin_round(
            seconds, timing, draw, is_late, now, started[r], ended[r], done[r], lost[r]
        )
        if n_online == BAD_DURATION:
            return BAD_DURATION
        if n_online == 0:  # restart the round with the first node that rejoins
            tries += 1
            for node in range(now.size):
                now[node] = now[node] if tries < _MAX_RESTARTS else np.inf
            continue
        if (draw + 1) % period != 0:
            for node in range(now.size):
                if timing.offline[node] == 0:
                    now[node] = ended[r, node]
        elif timing.order.size > 0:
            _tree_all_reduce(timing, ended[r], now)
        else:
            _wait_for_neighbors(timing, done[r], ended[r], now)
            for _ in range(1, exchanges):
                _copy(done[r], now)
                _wait_for_neighbors(timing, done[r], done[r], now)
        for node in range(now.size):
            if timing.offline[node] == 0:
                done[r, node] = now[node]
            else:  # the node can contribute to the step until it fails
                done[r, node] = lost[r, node] if lost[r, node] < np.inf else -np.inf
        r += 1
    return started.shape[0]


class PairwiseState(NamedTuple):
    """Mutable state of a pairwise-averaging simulation."""

    tree: np.ndarray
    """Event queue of the times at which the nodes are ready."""
    other: np.ndarray
    """int64: each node's next partner."""
    draw: np.ndarray
    """int64: index of the gradient that each node is computing."""
    started: np.ndarray
    """float64: start time of that computation."""
    ended: np.ndarray
    """float64: end time of that computation."""
    stream: np.ndarray
    """int64: key and position of the random stream for partners, and the number of started jobs."""
    outages: NextOutages
    """Outages of the nodes, as seen by their partners."""

    @classmethod
    def of(cls, n_nodes: int, seed: int, changes: Changes) -> PairwiseState:
        """Return the state before any node has started."""
        zeros = np.zeros(n_nodes, np.int64)
        stream = np.array([stream_key(seed, Purpose.METHOD), 0, 0])
        return cls(
            new_tree(n_nodes), zeros, zeros - 1, np.zeros(n_nodes), np.zeros(n_nodes), stream,
            NextOutages.of(changes, n_nodes),
        )  # fmt: skip


@inlined
def _get_partner(pairs, key, node, now):
    """Return a node's partner, or the node itself if the partner is offline."""
    other = pairs.other[node]
    _advance_outage(pairs.outages, key, other, now)
    return node if pairs.outages.begin[other] < now else other


def simulate_pairs(seconds, timing, pairs, until, node, other, started, ended, done):
    """Simulate pairwise exchanges, one per step, until the outputs are full or `until` is passed.

    At step s and time done[s], node[s] averages with other[s] and applies a gradient computed from
    started[s] to ended[s]. Returns the number of steps, or BAD_DURATION.
    """
    n_nodes = pairs.other.size
    n_unstarted = n_nodes if pairs.draw[0] < 0 else 0  # nodes that have not started yet
    count = 0
    while True:
        if n_unstarted > 0:
            current, now = n_nodes - n_unstarted, 0.0
        else:
            if count == node.size:
                return count
            now = from_ordinal(pairs.tree[1]["finish"])
            if not (now <= until and now < np.inf):
                return count
            current = first_leaf(pairs.tree, now)
            node[count], other[count] = current, _get_partner(pairs, timing.key, current, now)
            started[count], ended[count] = pairs.started[current], pairs.ended[current]
            done[count] = now
            count += 1
        n_unstarted = max(n_unstarted - 1, 0)
        pairs.draw[current] += 1
        degree = timing.first[current + 1] - timing.first[current]
        partner = current
        if degree > 0:
            partner = timing.neighbor[timing.first[current] + below(pairs.stream, degree)]
        transfer = _transfer_time(timing, current, partner)
        began, stopped = _time_gradient(
            seconds, timing, current, pairs.draw[current], now, transfer
        )
        if np.isnan(stopped):
            return BAD_DURATION
        pairs.other[current] = partner
        pairs.started[current], pairs.ended[current] = began, stopped
        ready = max(stopped, began + transfer)
        reschedule(pairs.tree, pairs.stream[2], current, ready)
        pairs.stream[2] += 1


_I, _F, _FF = types.int64[::1], types.float64[::1], types.float64[:, ::1]
_I8, _F8 = np.zeros(1, np.int64), np.zeros(1)
_OUTAGES = NextOutages(NO_CHANGES, _F8, _F8)
_TIMING = typeof(
    GossipTiming(
        _F8, 1.0, 1, NO_SLOWING, _F8, _F8, _I8, _I8, _I8, _I8, _I8, _F8, _OUTAGES, False, _I8
    )
)
_PAIRS = typeof(PairwiseState(np.zeros(1, TREE), _I8, _I8, _F8, _F8, _I8, _OUTAGES))
_SIGNATURES = {
    simulate_rounds: types.int64(
        KernelPointerType(SECONDS), _TIMING, types.int64, types.UniTuple(types.int64, 2),
        types.boolean, _F, _FF, _FF, _FF, _FF,
    ),
    simulate_pairs: types.int64(
        KernelPointerType(SECONDS), _TIMING, _PAIRS, types.float64, _I, _I, _F, _F, _F
    ),
}  # fmt: skip


def bind_loop(loop: Callable[..., int], seconds: Any) -> Callable[..., int]:
    """Return a timing loop bound to `seconds`, the kernel that gives each job's duration.

    The loop is compiled if that kernel is, and runs as plain Python otherwise.
    """
    if not is_compiled(seconds):
        return lambda *rest: loop(seconds, *rest)
    address = KernelPointer(seconds, SECONDS)
    return lambda *rest: _compiled(loop)(address, *rest)


@cache
def _compiled(loop: Callable[..., int]) -> Callable[..., int]:
    """Return the compiled entry point of `simulate_rounds` or `simulate_pairs`."""
    return entry_point(compiled(_SIGNATURES[loop])(loop), _SIGNATURES[loop])
