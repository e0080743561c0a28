"""Who finishes first: a tournament over the moments at which the workers finish."""

from __future__ import annotations

import numpy as np

from asgrad.kernels import inlined
from asgrad.kernels.timestamps import TIE_ULPS, to_ordinal
from asgrad.kernels.vectors import aligned_zeros, prefetch

# The workers are the leaves, or lines for all kinds of events that a run has. Node i > 0 holds the
# earliest of its children 2i and 2i + 1. A leaf's path to the root is known in advance, so its
# cache misses overlap even with a million workers. The ticket, (starts before this one) * leaves +
# worker, settles ties and names the worker.
TREE = np.dtype([("finish", np.int64), ("ticket", np.int64)])
# Of what falls on one moment, jobs come first, then who goes or comes back, then alarms, the two by
# their numbers: so many starts before them stand in their tickets.
CHANGES_LAST, ALARMS_LAST = 1 << 38, 1 << 39
_LAST = 2**63 - 1  # after all tickets
_NODES_IN_CACHE = 1 << 14  # the top of the tree, which every arrival touches


def new_tree(n_workers: int) -> np.ndarray:
    """Return the tournament of idle workers."""
    leaves = max(2, 1 << (n_workers - 1).bit_length())
    tree = aligned_zeros(2 * leaves, TREE)
    tree["finish"], tree["ticket"] = to_ordinal(np.inf), 0
    return tree


@inlined
def finish_ordinal(tree, worker):
    """Return the place of the moment at which `worker` finishes."""
    return tree[tree.size // 2 + worker]["finish"]


@inlined
def first_leaf(tree, moment):
    """Return the worker whose job, of those that finish at `moment`, started first."""
    leaves = tree.size // 2
    worker = tree[1]["ticket"] & (leaves - 1)
    latest = to_ordinal(moment) + TIE_ULPS
    if finish_ordinal(tree, worker) > latest:
        # On its way up it met one that is near to both it and the first, which are not near.
        ticket = _LAST
        for node in range(leaves, tree.size):
            if tree[node]["finish"] <= latest:
                ticket = min(ticket, tree[node]["ticket"])
        worker = ticket & (leaves - 1)
    return worker


@inlined
def reschedule(tree, started, worker, time):
    """Set the moment at which `worker` finishes (infinity: never) and replay its matches.

    `started` counts the starts before this one.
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
        # Of one moment, the ticket decides. No branch, since who wins cannot be predicted: signs
        # are spread over masks. Compared and chosen, LLVM makes it a branch.
        sooner = (rival + TIE_ULPS - finish) >> 63
        near = (rival - TIE_ULPS - 1 - finish) >> 63
        loses = sooner | (near & ((contender - ticket) >> 63))
        ticket += (contender - ticket) & loses
        finish = min(finish, rival)
        node >>= 1
        if tree[node]["ticket"] == ticket and tree[node]["finish"] == finish:
            return  # nothing changes further up: a line that was idle seldom wins many matches
        tree[node]["finish"] = finish
        tree[node]["ticket"] = ticket


@inlined
def is_large(tree):
    """Say whether the tree, and what its lines stand for, is more than the nearer caches hold."""
    return tree.size // 2 >= _NODES_IN_CACHE


@inlined
def first_in_subtree(tree, line, n_parts):
    """Return the line that comes first in that of so many equal parts of all where `line` is."""
    leaves = tree.size // 2
    return tree[(leaves + line) * n_parts // leaves]["ticket"] & (leaves - 1)


@inlined
def prefetch_matches(tree, line):
    """Prefetch what `reschedule` will touch."""
    node = tree.size // 2 + line
    while node >= _NODES_IN_CACHE // 8:
        prefetch(tree, node)
        node >>= 1
