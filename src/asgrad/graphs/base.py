"""What a graph is: for any number of nodes, which pairs of them talk to one another."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import ClassVar

import numpy as np

from asgrad._utils.registry import label


class Graph(ABC):
    """Which nodes talk to one another, both ways; a subclass is a frozen dataclass."""

    name: ClassVar[str] = ""

    @abstractmethod
    def pairs(self, n_nodes: int) -> np.ndarray:
        """Return the pairs of neighbours, int64 of shape (n_edges, 2): i < j, rising, each once."""

    def shape(self, n_nodes: int) -> tuple[int, ...] | None:
        """Return the sizes of a grid, closed in all directions, on which all nodes see the same.

        The spectrum is then a Fourier transform. None: there is no such grid.
        """
        return None

    def own_weights(self, n_nodes: int) -> np.ndarray | None:
        """Return the weights of the edges, float64, if the graph brings them along."""
        return None

    @property
    def label(self) -> str:
        """The graph with its parameters, as the command line takes it."""
        return label(self)


def normalize_edges(pairs: np.ndarray, n_nodes: int) -> np.ndarray:
    """Return pairs of nodes as `Graph.pairs` has them: without loops and repetitions."""
    pairs = np.sort(np.asarray(pairs, np.int64).reshape(-1, 2), axis=1)
    pairs = pairs[pairs[:, 0] != pairs[:, 1]]
    one_number = np.sort(pairs[:, 0] * n_nodes + pairs[:, 1])
    one_number = one_number[np.diff(one_number, prepend=-1) > 0]  # np.unique hashes, for 10 seconds
    return np.stack(np.divmod(one_number, n_nodes), axis=1)
