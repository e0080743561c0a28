"""Base class of communication graphs."""

from __future__ import annotations

from abc import abstractmethod
from typing import ClassVar

import numpy as np

from asgrad._base.component import Component
from asgrad._base.specs import label


class Graph(Component):
    """An undirected topology, defined for a given number of nodes.

    Subclasses are frozen dataclasses that implement `pairs`.

    Examples
    --------
    In a binary tree of seven nodes, two leaves are at most four edges apart.

    >>> from dataclasses import dataclass
    >>> import numpy as np
    >>> import asgrad as ag
    >>> @dataclass(frozen=True)
    ... class BinaryTree(ag.graphs.Graph):
    ...     def pairs(self, n_nodes):
    ...         return np.array([((node - 1) // 2, node) for node in range(1, n_nodes)])
    >>> ag.graphs.Network.of(BinaryTree(), 7).diameter
    4
    """

    name: ClassVar[str] = ""

    @abstractmethod
    def pairs(self, n_nodes: int) -> np.ndarray:
        """Return the unique edges (i, j), i < j, of the graph on `n_nodes` nodes.

        The result is sorted, and is int64 of shape (n_edges, 2).
        """

    def shape(self, n_nodes: int) -> tuple[int, ...] | None:
        """Return the shape of a periodic grid of `n_nodes` nodes, or None if there is none.

        The graph must be shift-invariant on the grid. Its spectrum is then computed with a Fourier
        transform.
        """
        return None

    def explicit_weights(self, n_nodes: int) -> np.ndarray | None:
        """Return the float64 edge weights on `n_nodes` nodes, or None if the graph has none."""
        return None

    @property
    def label(self) -> str:
        """The spec string of the graph, as accepted by the command line."""
        return label(self)


def normalize_edges(pairs: np.ndarray, n_nodes: int) -> np.ndarray:
    """Return edges in the format of `Graph.pairs`: sorted, without self-loops or duplicates."""
    pairs = np.sort(np.asarray(pairs, np.int64).reshape(-1, 2), axis=1)
    pairs = pairs[pairs[:, 0] != pairs[:, 1]]
    keys = np.sort(pairs[:, 0] * n_nodes + pairs[:, 1])
    # Duplicates are removed by sorting, because np.unique hashes, which can take 10 seconds.
    keys = keys[np.diff(keys, prepend=-1) > 0]
    return np.stack(np.divmod(keys, n_nodes), axis=1)
