"""Graphs that look the same from each of their nodes: ring, torus, hypercube, exponential, all."""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Iterable
from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from asgrad._utils.system import check_memory
from asgrad.errors import AsgradError, check_integer
from asgrad.graphs.base import Graph, normalize_edges


class _Symmetric(Graph):
    """Nodes on a closed grid, each a neighbour of those that lie some way off."""

    @abstractmethod
    def ways(self, n_nodes: int) -> Iterable[tuple[int, ...]]:
        """Return how far off neighbours lie, along each side of the grid; back counts as well."""

    def pairs(self, n_nodes: int) -> np.ndarray:
        """Return the pairs of neighbours, int64 of shape (n_edges, 2): i < j, rising, each once."""
        shape = self.shape(n_nodes)
        assert shape is not None
        if n_nodes == 1:
            return np.zeros((0, 2), np.int64)
        nodes = np.arange(n_nodes).reshape(shape)
        axes = tuple(range(len(shape)))
        others = [np.roll(nodes, way, axes).ravel() for way in self.ways(n_nodes)]
        pairs = [np.stack([nodes.ravel(), other], axis=1) for other in others]
        return normalize_edges(np.concatenate(pairs), n_nodes)


@dataclass(frozen=True)
class Ring(_Symmetric):
    """Every node has two neighbours, one on either side."""

    name: ClassVar[str] = "ring"

    def shape(self, n_nodes: int) -> tuple[int, ...]:
        """Return the number of nodes: they lie in a row."""
        return (n_nodes,)

    def ways(self, n_nodes: int) -> Iterable[tuple[int, ...]]:
        """Return one node further."""
        return [(1,)]


@dataclass(frozen=True)
class Complete(Ring):
    """All nodes are neighbours: a round of gossip is an average over all."""

    name: ClassVar[str] = "complete"

    def ways(self, n_nodes: int) -> Iterable[tuple[int, ...]]:
        """Return every distance."""
        check_memory("Complete", f"the edges of {n_nodes} nodes", 48.0 * n_nodes**2, "take a ring")
        return [(way,) for way in range(1, n_nodes // 2 + 1)]


@dataclass(frozen=True)
class Exponential(Ring):
    """Neighbours lie 1, 2, 4, 8, … nodes away: some 2 log₂ n for each, a diameter of ½ log₂ n."""

    name: ClassVar[str] = "exponential"

    def ways(self, n_nodes: int) -> Iterable[tuple[int, ...]]:
        """Return the powers of two below the number of nodes."""
        return [(1 << k,) for k in range((n_nodes - 1).bit_length())]


@dataclass(frozen=True)
class Torus(_Symmetric):
    """A grid whose sides are closed: every node has four neighbours.

    Parameters
    ----------
    rows : int >= 1, optional
        How many rows the grid has, a divisor of the number of nodes; by default as many as make it
        nearly a square.
    """

    rows: int | None = None

    name: ClassVar[str] = "torus"

    def __post_init__(self) -> None:
        if self.rows is not None:
            check_integer("Torus", "rows", self.rows, minimum=1)

    def shape(self, n_nodes: int) -> tuple[int, ...]:
        """Return rows and columns."""
        root = math.isqrt(n_nodes)
        rows = self.rows or next(k for k in range(root, 0, -1) if n_nodes % k == 0)
        if n_nodes % rows:
            raise AsgradError(
                f"Torus: rows must be a divisor of the number of nodes, {n_nodes}, got {rows}."
            )
        return rows, n_nodes // rows

    def ways(self, n_nodes: int) -> Iterable[tuple[int, ...]]:
        """Return one row further, one column further."""
        return [(1, 0), (0, 1)]


@dataclass(frozen=True)
class Hypercube(_Symmetric):
    """2^k nodes, neighbours where their numbers differ in one bit: k for each, diameter k."""

    name: ClassVar[str] = "hypercube"

    def shape(self, n_nodes: int) -> tuple[int, ...]:
        """Return a 2 for every bit."""
        n_bits = n_nodes.bit_length() - 1
        if n_nodes != 1 << n_bits:
            raise AsgradError(
                f"Hypercube: the number of nodes must be a power of 2, got {n_nodes}; take "
                "'exponential' for others."
            )
        return (2,) * n_bits or (1,)

    def ways(self, n_nodes: int) -> Iterable[tuple[int, ...]]:
        """Return each bit."""
        n_bits = len(self.shape(n_nodes))
        return [tuple(int(bit == k) for bit in range(n_bits)) for k in range(n_bits)]
