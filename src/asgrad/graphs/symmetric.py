"""Vertex-transitive graphs: ring, torus, hypercube, exponential and complete."""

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


class _GridGraph(Graph):
    """Base class of graphs on a periodic grid whose neighbors lie at fixed offsets."""

    @abstractmethod
    def ways(self, n_nodes: int) -> Iterable[tuple[int, ...]]:
        """Return the neighbor offsets on the grid of `n_nodes` nodes, without their negatives."""

    def pairs(self, n_nodes: int) -> np.ndarray:
        """Return the unique edges (i, j), i < j, sorted, as int64 of shape (n_edges, 2)."""
        shape = self.shape(n_nodes)
        assert shape is not None
        if n_nodes == 1:
            return np.zeros((0, 2), np.int64)
        nodes = np.arange(n_nodes).reshape(shape)
        axes = tuple(range(len(shape)))
        others = [np.roll(nodes, offset, axes).ravel() for offset in self.ways(n_nodes)]
        pairs = [np.stack([nodes.ravel(), other], axis=1) for other in others]
        return normalize_edges(np.concatenate(pairs), n_nodes)


@dataclass(frozen=True)
class Ring(_GridGraph):
    """A cycle: every node has two neighbors."""

    name: ClassVar[str] = "ring"

    def shape(self, n_nodes: int) -> tuple[int, ...]:
        """Return the ring as a one-dimensional periodic grid, (n_nodes,)."""
        return (n_nodes,)

    def ways(self, n_nodes: int) -> Iterable[tuple[int, ...]]:
        """Return the neighbor offset of a ring: each node is joined to the next."""
        return [(1,)]


@dataclass(frozen=True)
class Complete(Ring):
    """All nodes are neighbors, so one gossip round computes the exact average."""

    name: ClassVar[str] = "complete"

    def ways(self, n_nodes: int) -> Iterable[tuple[int, ...]]:
        """Return all neighbor offsets up to n_nodes / 2, which joins every pair of nodes."""
        check_memory("Complete", f"the edges of {n_nodes} nodes", 48.0 * n_nodes**2, "use a ring")
        return [(offset,) for offset in range(1, n_nodes // 2 + 1)]


@dataclass(frozen=True)
class Exponential(Ring):
    """Neighbors are 1, 2, 4, 8, … nodes apart: degree about 2 log₂ n, diameter about ½ log₂ n."""

    name: ClassVar[str] = "exponential"

    def ways(self, n_nodes: int) -> Iterable[tuple[int, ...]]:
        """Return the neighbor offsets 1, 2, 4, … below the number of nodes."""
        return [(1 << k,) for k in range((n_nodes - 1).bit_length())]


@dataclass(frozen=True)
class Torus(_GridGraph):
    """A two-dimensional grid with wraparound: every node has four neighbors.

    Parameters
    ----------
    rows : int >= 1, optional
        Number of rows, a divisor of the number of nodes. By default the grid is as square as
        possible.
    """

    rows: int | None = None

    name: ClassVar[str] = "torus"

    def __post_init__(self) -> None:
        if self.rows is not None:
            check_integer("Torus", "rows", self.rows, minimum=1)

    def shape(self, n_nodes: int) -> tuple[int, ...]:
        """Return the numbers of rows and columns of the torus with `n_nodes` nodes."""
        root = math.isqrt(n_nodes)
        rows = self.rows or next(k for k in range(root, 0, -1) if n_nodes % k == 0)
        if n_nodes % rows:
            raise AsgradError(
                f"Torus: rows must be a divisor of the number of nodes, {n_nodes}, got {rows}."
            )
        return rows, n_nodes // rows

    def ways(self, n_nodes: int) -> Iterable[tuple[int, ...]]:
        """Return the neighbor offsets of a torus: the next row and the next column."""
        return [(1, 0), (0, 1)]


@dataclass(frozen=True)
class Hypercube(_GridGraph):
    """2^k nodes, adjacent if their indices differ in one bit: degree k, diameter k."""

    name: ClassVar[str] = "hypercube"

    def shape(self, n_nodes: int) -> tuple[int, ...]:
        """Return the hypercube as a grid with one axis of length 2 per bit of a node's index."""
        n_bits = n_nodes.bit_length() - 1
        if n_nodes != 1 << n_bits:
            raise AsgradError(
                f"Hypercube: the number of nodes must be a power of 2, got {n_nodes}. Use "
                "'exponential' for other sizes."
            )
        return (2,) * n_bits or (1,)

    def ways(self, n_nodes: int) -> Iterable[tuple[int, ...]]:
        """Return the neighbor offsets of a hypercube: one step along each axis."""
        n_bits = len(self.shape(n_nodes))
        return [tuple(int(bit == k) for bit in range(n_bits)) for k in range(n_bits)]
