# mypy: allow-untyped-defs
"""The event queue: a tournament tree over event times.

Times are stored as ordinals of float64 values. Times within 512 ordinals of the earliest one count
as simultaneous (see `asgrad.kernels.timestamps`).
"""

from __future__ import annotations

import numpy as np

from asgrad.kernels import inlined
from asgrad.kernels.timestamps import TIE_ULPS, to_ordinal
from asgrad.kernels.vectors import aligned_zeros, prefetch

# Each leaf holds the next event of one source, such as a worker. Node i > 0 holds the earlier of
# its children 2i and 2i + 1. The path from a leaf to the root is known in advance, so its cache
# misses overlap even with a million workers. The ticket, (number of earlier starts) * leaves +
# leaf, breaks ties and identifies the leaf.
TREE = np.dtype([("finish", np.int64), ("ticket", np.int64)])
# Start counts that order simultaneous events: jobs, then membership changes, then alarms. Changes
# and alarms are ordered by their index.
CHANGES_LAST, ALARMS_LAST = 1 << 38, 1 << 39
_LAST = 2**63 - 1  # larger than every ticket
_NODES_IN_CACHE = 1 << 14  # the top of the tree, which every arrival accesses


def new_tree(n_workers: int) -> np.ndarray:
    """Return a tree with at least `n_workers` leaves and no scheduled event."""
    leaves = max(2, 1 << (n_workers - 1).bit_length())
    tree = aligned_zeros(2 * leaves, TREE)
    tree["finish"], tree["ticket"] = to_ordinal(np.inf), 0
    return tree


@inlined
def finish_ordinal(tree, worker):
    """Return the ordinal of the time at which `worker` finishes."""
    return tree[tree.size // 2 + worker]["finish"]


@inlined
def first_leaf(tree, timestamp):
    """Return the leaf with the smallest ticket among those due at `timestamp`."""
    leaves = tree.size // 2
    worker = tree[1]["ticket"] & (leaves - 1)
    latest = to_ordinal(timestamp) + TIE_ULPS
    if finish_ordinal(tree, worker) > latest:
        # Ties are not transitive: the root's ticket won through a chain of near times but is not
        # itself due. Fall back to a linear scan.
        ticket = _LAST
        for node in range(leaves, tree.size):
            if tree[node]["finish"] <= latest:
                ticket = min(ticket, tree[node]["ticket"])
        worker = ticket & (leaves - 1)
    return worker


@inlined
def reschedule(tree, started, worker, time):
    """Set the time at which `worker` finishes (infinity: never) and update its path to the root.

    `started` is the number of earlier starts, which breaks ties.
    """
    leaves = tree.size // 2
    node = leaves + worker
    ticket = started * leaves + worker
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
    """Return True if the tree and its workers' records exceed the inner CPU caches."""
    return tree.size // 2 >= _NODES_IN_CACHE


@inlined
def first_in_subtree(tree, line, n_parts):
    """Return the earliest leaf of the subtree that contains `line`, one of `n_parts` equal ones."""
    leaves = tree.size // 2
    return tree[(leaves + line) * n_parts // leaves]["ticket"] & (leaves - 1)


@inlined
def prefetch_matches(tree, line):
    """Prefetch the nodes that `reschedule` will access for leaf `line`."""
    node = tree.size // 2 + line
    while node >= _NODES_IN_CACHE // 8:
        prefetch(tree, node)
        node >>= 1
