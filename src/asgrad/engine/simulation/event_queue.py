# mypy: allow-untyped-defs
"""The priority queue of event times, such as workers' finish times, as a tournament tree.

Each leaf holds the next event of one source, such as a worker. Times are stored as ordinals, their
ranks among all float64 values. Times within 512 ordinals of the earliest one count as simultaneous
(see `asgrad.kernels.timestamps`).
"""

from __future__ import annotations

import numpy as np

from asgrad.kernels import inlined
from asgrad.kernels.timestamps import TIE_ULPS, to_ordinal
from asgrad.kernels.vectors import aligned_zeros, prefetch

# Node i > 0 holds the earlier of its children 2i and 2i + 1. The path from a leaf to the root is
# known in advance, so its cache misses overlap even with a million workers. The ticket, (number of
# earlier starts) * leaves + leaf, breaks ties and identifies the leaf.
TREE = np.dtype([("finish", np.int64), ("ticket", np.int64)])
# Start counts that order simultaneous events: jobs, then membership changes, then alarms. Changes
# and alarms are ordered by their index.
CHANGES_LAST, ALARMS_LAST = 1 << 38, 1 << 39
_LAST = 2**63 - 1  # larger than every ticket
_NODES_IN_CACHE = 1 << 14  # the top of the tree, which every arrival accesses


def new_tree(n_sources: int) -> np.ndarray:
    """Return an empty event queue for `n_sources` sources of events, such as workers."""
    leaves = max(2, 1 << (n_sources - 1).bit_length())
    tree = aligned_zeros(2 * leaves, TREE)
    tree["finish"], tree["ticket"] = to_ordinal(np.inf), 0
    return tree


@inlined
def finish_ordinal(tree, leaf):
    """Return the time of the event at `leaf` of the queue, as an ordinal; see `to_ordinal`."""
    return tree[tree.size // 2 + leaf]["finish"]


@inlined
def first_leaf(tree, timestamp):
    """Return the leaf of the event to process next, among those that are due at `timestamp`.

    Of simultaneous events, this is the one that started first.
    """
    leaves = tree.size // 2
    leaf = tree[1]["ticket"] & (leaves - 1)
    latest = to_ordinal(timestamp) + TIE_ULPS
    if finish_ordinal(tree, leaf) > latest:
        # Ties are not transitive: the root's ticket won through a chain of near times but is not
        # itself due. Fall back to a linear scan.
        ticket = _LAST
        for node in range(leaves, tree.size):
            if tree[node]["finish"] <= latest:
                ticket = min(ticket, tree[node]["ticket"])
        leaf = ticket & (leaves - 1)
    return leaf


@inlined
def reschedule(tree, started, leaf, time):
    """Set the time of the event at `leaf` (infinity: never), and restore the queue's order.

    `started` is the number of events that started earlier, which breaks ties.
    """
    leaves = tree.size // 2
    node = leaves + leaf
    ticket = started * leaves + leaf
    finish = to_ordinal(time)
    tree[node]["finish"] = finish
    tree[node]["ticket"] = ticket
    while node > 1:
        rival = tree[node ^ 1]["finish"]
        contender = tree[node ^ 1]["ticket"]
        # The ticket breaks ties. The winner is unpredictable, so sign masks replace a branch; LLVM
        # would turn a compare-and-select back into one.
        sooner = (rival + TIE_ULPS - finish) >> 63
        near = (rival - TIE_ULPS - 1 - finish) >> 63
        loses = sooner | (near & ((contender - ticket) >> 63))
        ticket += (contender - ticket) & loses
        finish = min(finish, rival)
        node >>= 1
        if tree[node]["ticket"] == ticket and tree[node]["finish"] == finish:
            return  # the ancestors are unchanged, as is common for a leaf that was idle
        tree[node]["finish"] = finish
        tree[node]["ticket"] = ticket


@inlined
def is_large(tree):
    """Return True if the event queue and the workers' records exceed the inner CPU caches."""
    return tree.size // 2 >= _NODES_IN_CACHE


@inlined
def first_in_subtree(tree, leaf, n_parts):
    """Return the leaf with the earliest event in the part of the queue that contains `leaf`.

    The queue's tree is divided into `n_parts` equal subtrees.
    """
    leaves = tree.size // 2
    return tree[(leaves + leaf) * n_parts // leaves]["ticket"] & (leaves - 1)


@inlined
def prefetch_matches(tree, leaf):
    """Prefetch the tree nodes that `reschedule` will access on the path from `leaf` to the root."""
    node = tree.size // 2 + leaf
    while node >= _NODES_IN_CACHE // 8:
        prefetch(tree, node)
        node >>= 1
