"""Graphs without grid symmetry: path, star and random regular."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from asgrad.errors import AsgradError, check_integer
from asgrad.graphs.base import Graph

_MAX_FAILURES = 50  # consecutive failed pairings before restarting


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
