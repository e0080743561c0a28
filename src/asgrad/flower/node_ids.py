"""Which node is which worker: nodes come, go and get new ids; workers stay."""

from __future__ import annotations

from collections.abc import Collection
from functools import partial


class NodeSlots:
    """The seats of a run, each taken by a node or free.

    Parameters
    ----------
    n_seats : int
    """

    def __init__(self, n_seats: int):
        self.nodes: list[int | None] = [None] * n_seats
        self.previous: dict[int, int] = {}
        """Who had which seat before the run was taken up again."""
        self._there: set[int] = set()
        self._silent: set[int] = set()
        """Those that have missed a heartbeat."""
        self._waiting: dict[int, int | None] = {}
        """Nodes without a seat, with the partition that each has, if it has said so."""

    def update(self, there: Collection[int], silent: Collection[int] = ()) -> list[int]:
        """Take the ids of all nodes that are there, and of the silent ones; return the new ones."""
        new = sorted(set(there) - self._there)
        self._there, self._silent = set(there), set(silent)
        self._waiting = {node: own for node, own in self._waiting.items() if node in self._there}
        return new

    def forget(self, node: int | None) -> None:
        """Note that a node has gone: if it is there again it is a new one."""
        if node is not None:
            self._there.discard(node)
            self._waiting.pop(node, None)

    def is_online(self, node: int) -> bool:
        """Say whether a node was there when it was last looked."""
        return node in self._there

    def request(self, node: int, partition: int | None) -> None:
        """Note that a node wants a seat, that of its partition if it has said which."""
        self._waiting[node] = partition

    @property
    def n_waiting(self) -> int:
        """How many nodes have no seat."""
        return len(self._waiting)

    def assign(self, newcomer: int | None = None) -> list[tuple[int, int | None]]:
        """Give free seats to nodes that wait; return which seats were taken, and from whom.

        A seat is free too if its node has gone without a word, or is silent: if that comes back,
        it waits. A node that has named its partition takes no other seat, unless there is none of
        that number. A newcomer takes it even from another: that is most likely the same node before
        it was started anew.
        """
        found = []
        for node, partition in list(self._waiting.items()):
            if node in self._silent:
                continue
            seats, is_anew = range(len(self.nodes)), False
            if partition in seats:
                assert partition is not None
                seats, is_anew = range(partition, partition + 1), node == newcomer
            heard = self._there - self._silent
            free = [seat for seat in seats if is_anew or self.nodes[seat] not in heard]
            if free:
                seat = min(free, key=partial(self._rank, node))
                del self._waiting[node]
                before = self.nodes[seat]
                if before in self._there:
                    assert before is not None
                    self._waiting[before] = partition
                found.append((seat, before))
                self.nodes[seat] = node
        return found

    def _rank(self, node: int, seat: int) -> tuple[bool, bool, bool]:
        """Say how unfit a free seat is: a silent node has it; it was not this one's, but that of
        another which is there."""
        had = self.previous.get(seat)
        return self.nodes[seat] in self._there, had != node, had in self._there
