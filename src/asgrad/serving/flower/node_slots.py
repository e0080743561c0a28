"""Mapping of Flower nodes, whose IDs change on restart, to a fixed set of worker slots."""

from __future__ import annotations

from collections.abc import Collection
from functools import partial


class NodeSlots:
    """Assigns Flower nodes to a fixed number of worker positions, called slots.

    Each slot is free or held by one node.

    Parameters
    ----------
    n_slots : int
        Number of slots.
    """

    def __init__(self, n_slots: int):
        self.nodes: list[int | None] = [None] * n_slots
        self.previous: dict[int, int] = {}
        """The node that held each slot before the run was resumed."""
        self._online: set[int] = set()
        self._silent: set[int] = set()
        """Nodes that have missed a heartbeat."""
        self._waiting: dict[int, int | None] = {}
        """Nodes without a slot, mapped to their partition if they reported one."""

    def update(self, online: Collection[int], silent: Collection[int] = ()) -> list[int]:
        """Record which nodes are `online`, and which of them are `silent` (missed a heartbeat).

        Return the IDs that were not online before.
        """
        new = sorted(set(online) - self._online)
        self._online = set(online)
        self._silent = set(silent)
        for node in self._waiting.keys() - self._online:
            del self._waiting[node]
        return new

    def forget(self, node: int | None) -> None:
        """Mark `node` as offline, so that it counts as new if it reappears."""
        if node is not None:
            self._online.discard(node)
            self._waiting.pop(node, None)

    def is_online(self, node: int) -> bool:
        """Return True if `node` was online at the last update."""
        return node in self._online

    def request(self, node: int, partition: int | None) -> None:
        """Queue `node` for the worker slot with the index of its data `partition`, or for any."""
        self._waiting[node] = partition

    @property
    def n_waiting(self) -> int:
        """Number of online nodes that are waiting for a free worker slot."""
        return len(self._waiting)

    def assign(self, newcomer: int | None = None) -> list[tuple[int, int | None]]:
        """Assign free slots to waiting nodes. Return pairs of slot and previous holder.

        A slot also counts as free if its node has disappeared or missed a heartbeat; if that node
        returns, it waits. A node that reported its partition takes only the slot with that index,
        if one exists. The node `newcomer` takes that slot even if it is held, because the holder is
        most likely the same node before a restart.
        """
        assigned = []
        for node, partition in list(self._waiting.items()):
            if node in self._silent:
                continue
            slots, may_evict = range(len(self.nodes)), False
            if partition in slots:
                assert partition is not None
                slots, may_evict = range(partition, partition + 1), node == newcomer
            responsive = self._online - self._silent
            free = [slot for slot in slots if may_evict or self.nodes[slot] not in responsive]
            if free:
                slot = min(free, key=partial(self._rank, node))
                del self._waiting[node]
                holder = self.nodes[slot]
                if holder in self._online:
                    assert holder is not None
                    self._waiting[holder] = partition
                assigned.append((slot, holder))
                self.nodes[slot] = node
        return assigned

    def _rank(self, node: int, slot: int) -> tuple[bool, bool, bool]:
        """Return the sort key of a free slot for `node`; lower is better.

        Prefer slots not held by a silent node, then the node's slot from before the resume, then
        slots whose earlier holder is offline.
        """
        previous = self.previous.get(slot)
        return self.nodes[slot] in self._online, previous != node, previous in self._online
