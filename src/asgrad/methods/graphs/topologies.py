"""Standard topologies: ring, complete, exponential, torus, hypercube, path, star and random."""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Iterable
from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from asgrad._base.system import check_memory
from asgrad.errors import AsgradError, check_integer
from asgrad.methods.graphs.base import Graph, normalize_edges

_MAX_FAILURES = 50  # consecutive failed pairings before a random regular graph is started over


class _GridGraph(Graph):
    """Base class of graphs on a periodic grid whose neighbors lie at fixed offsets."""

    @abstractmethod
    def neighbor_offsets(self, n_nodes: int) -> Iterable[tuple[int, ...]]:
        """Return the neighbor offsets on the grid of `n_nodes` nodes, without their negatives."""

    def pairs(self, n_nodes: int) -> np.ndarray:
        """Return the unique edges (i, j), i < j, sorted, as int64 of shape (n_edges, 2)."""
        shape = self.shape(n_nodes)
        assert shape is not None
        if n_nodes == 1:
            return np.zeros((0, 2), np.int64)
        nodes = np.arange(n_nodes).reshape(shape)
        axes = tuple(range(len(shape)))
        others = [np.roll(nodes, offset, axes).ravel() for offset in self.neighbor_offsets(n_nodes)]
        pairs = [np.stack([nodes.ravel(), other], axis=1) for other in others]
        return normalize_edges(np.concatenate(pairs), n_nodes)


@dataclass(frozen=True)
class Ring(_GridGraph):
    """A cycle: every node has two neighbors."""

    name: ClassVar[str] = "ring"

    def shape(self, n_nodes: int) -> tuple[int, ...]:
        """Return the ring as a one-dimensional periodic grid, (n_nodes,)."""
        return (n_nodes,)

    def neighbor_offsets(self, n_nodes: int) -> Iterable[tuple[int, ...]]:
        """Return the neighbor offset of a ring: each node is joined to the next."""
        return [(1,)]


@dataclass(frozen=True)
class Complete(Ring):
    """All nodes are neighbors, so one gossip round computes the exact average."""

    name: ClassVar[str] = "complete"

    def neighbor_offsets(self, n_nodes: int) -> Iterable[tuple[int, ...]]:
        """Return all neighbor offsets up to n_nodes / 2, which joins every pair of nodes."""
        check_memory("Complete", f"the edges of {n_nodes} nodes", 48.0 * n_nodes**2, "use a ring")
        return [(offset,) for offset in range(1, n_nodes // 2 + 1)]


@dataclass(frozen=True)
class Exponential(Ring):
    """Neighbors are 1, 2, 4, 8, … nodes apart: degree about 2 log₂ n, diameter about ½ log₂ n.

    This communication graph is unrelated to the time model `asgrad.times.Exponential`.
    """

    name: ClassVar[str] = "exponential"

    def neighbor_offsets(self, n_nodes: int) -> Iterable[tuple[int, ...]]:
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

    def neighbor_offsets(self, n_nodes: int) -> Iterable[tuple[int, ...]]:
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

    def neighbor_offsets(self, n_nodes: int) -> Iterable[tuple[int, ...]]:
        """Return the neighbor offsets of a hypercube: one step along each axis."""
        n_bits = len(self.shape(n_nodes))
        return [tuple(int(bit == k) for bit in range(n_bits)) for k in range(n_bits)]


@dataclass(frozen=True)
class Path(Graph):
    """Nodes in a line, one of the slowest-mixing connected graphs."""

    name: ClassVar[str] = "path"

    def pairs(self, n_nodes: int) -> np.ndarray:
        """Return the unique edges (i, j), i < j, sorted, as int64 of shape (n_edges, 2)."""
        return np.stack([np.arange(n_nodes - 1), np.arange(1, n_nodes)], axis=1)


@dataclass(frozen=True)
class Star(Graph):
    """Node 0 is connected to all other nodes, and there are no other edges."""

    name: ClassVar[str] = "star"

    def pairs(self, n_nodes: int) -> np.ndarray:
        """Return the unique edges (i, j), i < j, sorted, as int64 of shape (n_edges, 2)."""
        return np.stack([np.zeros(n_nodes - 1, np.int64), np.arange(1, n_nodes)], axis=1)


@dataclass(frozen=True)
class RandomRegular(Graph):
    """A random graph in which every node has the same degree.

    With degree 3 or more, it mixes nearly as fast as any graph with as many edges.

    Parameters
    ----------
    degree : int >= 1
        Neighbors per node, less than the number of nodes. degree × n_nodes must be even.
    seed : int >= 0
        Random seed of the graph.
    """

    degree: int = 4
    seed: int = 0

    name: ClassVar[str] = "random-regular"

    def __post_init__(self) -> None:
        check_integer("RandomRegular", "degree", self.degree, minimum=1)
        check_integer("RandomRegular", "seed", self.seed, minimum=0)

    def pairs(self, n_nodes: int) -> np.ndarray:
        """Return the unique edges (i, j), i < j, sorted, as int64 of shape (n_edges, 2)."""
        if n_nodes == 1:
            return np.zeros((0, 2), np.int64)
        if not (self.degree < n_nodes and self.degree * n_nodes % 2 == 0):
            raise AsgradError(
                f"RandomRegular: degree must be below the number of nodes, {n_nodes}, and "
                f"degree × nodes must be even, got {self.degree}."
            )
        rng = np.random.default_rng(self.seed)
        while (edges := _pair_stubs(rng, self.degree, n_nodes)) is None:
            pass
        return edges


def _pair_stubs(rng: np.random.Generator, degree: int, n_nodes: int) -> np.ndarray | None:
    """Pair up the half-edges of all nodes at random; return the edges, or None if stuck.

    Self-loops and duplicate edges are split and paired again, all in one vectorized step (Steger
    and Wormald, Generating random regular graphs quickly, 1999).
    """
    stubs = np.repeat(np.arange(n_nodes), degree)
    edges = np.zeros(0, np.int64)  # encoded as i · n + j, sorted
    n_failures = 0
    while stubs.size:
        pairs = np.sort(rng.permutation(stubs).reshape(-1, 2), axis=1)
        edge = pairs[:, 0] * n_nodes + pairs[:, 1]
        is_valid = np.zeros(edge.size, bool)
        is_valid[np.unique(edge, return_index=True)[1]] = True
        is_new = np.searchsorted(edges, edge) == np.searchsorted(edges, edge, side="right")
        is_valid &= is_new & (pairs[:, 0] != pairs[:, 1])
        n_failures = 0 if is_valid.any() else n_failures + 1
        if n_failures > _MAX_FAILURES:
            return None
        edges = np.sort(np.append(edges, edge[is_valid]))
        stubs = pairs[~is_valid].ravel()
    return np.stack(np.divmod(edges, n_nodes), axis=1)
