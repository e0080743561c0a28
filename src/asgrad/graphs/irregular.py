"""Graphs whose nodes differ: path, star, and what chance makes."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from asgrad.errors import AsgradError, check_integer
from asgrad.graphs.base import Graph

_IN_VAIN = 50  # tries, after which all ends are joined anew


@dataclass(frozen=True)
class Path(Graph):
    """A ring that is cut open: hardly any graph of as many nodes mixes more slowly."""

    name: ClassVar[str] = "path"

    def pairs(self, n_nodes: int) -> np.ndarray:
        """Return the pairs of neighbours, int64 of shape (n_edges, 2): i < j, rising, each once."""
        return np.stack([np.arange(n_nodes - 1), np.arange(1, n_nodes)], axis=1)


@dataclass(frozen=True)
class Star(Graph):
    """Node 0 is the neighbour of all others, which have no other."""

    name: ClassVar[str] = "star"

    def pairs(self, n_nodes: int) -> np.ndarray:
        """Return the pairs of neighbours, int64 of shape (n_edges, 2): i < j, rising, each once."""
        return np.stack([np.zeros(n_nodes - 1, np.int64), np.arange(1, n_nodes)], axis=1)


@dataclass(frozen=True)
class RandomRegular(Graph):
    """Each node has the same number of neighbours, whichever chance gives it.

    With 3 or more it mixes nearly as fast as any graph with so few edges.

    Parameters
    ----------
    degree : int >= 1
        Neighbours of each node, fewer than there are nodes; degree times nodes must be even.
    seed : int >= 0
    """

    degree: int = 4
    seed: int = 0

    name: ClassVar[str] = "random-regular"

    def __post_init__(self) -> None:
        check_integer("RandomRegular", "degree", self.degree, minimum=1)
        check_integer("RandomRegular", "seed", self.seed, minimum=0)

    def pairs(self, n_nodes: int) -> np.ndarray:
        """Return the pairs of neighbours, int64 of shape (n_edges, 2): i < j, rising, each once."""
        if n_nodes == 1:
            return np.zeros((0, 2), np.int64)
        if not (self.degree < n_nodes and self.degree * n_nodes % 2 == 0):
            raise AsgradError(
                f"RandomRegular: degree must be below the number of nodes, {n_nodes}, and degree "
                f"times nodes even, got {self.degree}."
            )
        rng = np.random.default_rng(self.seed)
        while (found := _joined(rng, self.degree, n_nodes)) is None:
            pass
        return found


def _joined(rng: np.random.Generator, degree: int, n_nodes: int) -> np.ndarray | None:
    """Join the loose ends of all nodes at random, or end with some that cannot be joined: None.

    Pairs that are loops or there already are taken apart and joined anew (Steger and Wormald,
    Generating random regular graphs quickly, 1999), all at once.
    """
    loose = np.repeat(np.arange(n_nodes), degree)
    edges = np.zeros(0, np.int64)  # i n + j, rising
    in_vain = 0
    while loose.size:
        pairs = np.sort(rng.permutation(loose).reshape(-1, 2), axis=1)
        edge = pairs[:, 0] * n_nodes + pairs[:, 1]
        good = np.zeros(edge.size, bool)
        good[np.unique(edge, return_index=True)[1]] = True
        is_new = np.searchsorted(edges, edge) == np.searchsorted(edges, edge, side="right")
        good &= is_new & (pairs[:, 0] != pairs[:, 1])
        in_vain = 0 if good.any() else in_vain + 1
        if in_vain > _IN_VAIN:
            return None
        edges = np.sort(np.append(edges, edge[good]))
        loose = pairs[~good].ravel()
    return np.stack(np.divmod(edges, n_nodes), axis=1)
