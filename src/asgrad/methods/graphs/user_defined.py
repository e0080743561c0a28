"""User-defined graphs, given as edge lists, networkx graphs or weight matrices."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

import numpy as np

from asgrad.errors import ArgumentTypeError, AsgradError, short_repr
from asgrad.methods.graphs.base import Graph, normalize_edges
from asgrad.methods.graphs.edge_file import EdgeFile, read_edge_file

_PATH_WITH_CHECKSUM = re.compile(r"(.+)@([0-9a-f]{8})", re.DOTALL)
"""The path of an edge file followed by the checksum of its edges."""
_TOLERANCE = 1e-6
"""Tolerance on the symmetry and row sums of a user's matrix, which may have been float32."""


@dataclass(frozen=True)
class Edges(Graph):
    """A graph given by an explicit list of edges.

    Parameters
    ----------
    edges : sequence of pairs of int, networkx.Graph, or path
        Nodes are numbered from 0. The nodes of a networkx graph are numbered by name (see
        `sort_node_names`), and its edge weights are ignored; use `Weighted` to set weights. In a
        spec string, 0/1/1/2 means the edges 0–1 and 1–2. A file has one pair per line, counted
        from 0 or 1, optionally with the weight W_ij; its first line may be the number of nodes. Its
        path is stored with a checksum, so that a run cannot be resumed with different edges.
    """

    edges: Any = (0, 1)

    name: ClassVar[str] = "edges"

    def __post_init__(self) -> None:
        if isinstance(self.edges, str | Path):
            # The path is absolute, because a run may be repeated from another directory.
            path = os.path.abspath(os.path.expanduser(self.edges))
            if os.path.exists(path) or not _PATH_WITH_CHECKSUM.fullmatch(path):
                path += f"@{read_edge_file(self.edges).checksum}"
            object.__setattr__(self, "edges", path)
            return
        given = _from_networkx(self.edges)
        try:
            numbers = np.asarray(given)
            in_pairs = numbers.size % 2 == 0 and numbers.shape[1:] in ((), (2,))
            is_valid = numbers.dtype.kind in "iu" and in_pairs and numbers.size > 0
        except ValueError:
            is_valid = False
        if not (is_valid and (numbers >= 0).all()):
            raise ArgumentTypeError(
                "Edges: edges must be pairs of nodes, numbered from 0, such as "
                f"[(0, 1), (1, 2)], got {short_repr(given)}."
            )
        object.__setattr__(self, "edges", tuple(numbers.ravel().tolist()))

    def pairs(self, n_nodes: int) -> np.ndarray:
        """Return the unique edges (i, j), i < j, sorted, as int64 of shape (n_edges, 2)."""
        if isinstance(self.edges, str):
            return _read_verified(self.edges).resolve(n_nodes)[0]
        return normalize_edges(_check_node_range("Edges", np.array(self.edges), n_nodes), n_nodes)

    def explicit_weights(self, n_nodes: int) -> np.ndarray | None:
        """Return the float64 edge weights, in the order of `pairs`, if a file gives them."""
        if isinstance(self.edges, str):
            return _read_verified(self.edges).resolve(n_nodes)[1]
        return None


@dataclass(frozen=True)
class Weighted(Graph):
    """A graph given by an explicit mixing matrix W.

    Parameters
    ----------
    weights : array of shape (n_nodes, n_nodes), or (i, j, w, i, j, w, …)
        A symmetric matrix whose rows sum to 1, or its nonzero entries above the diagonal. In a spec
        string these are written 0/1/0.5/1/2/0.25.
    """

    weights: Any = (0, 1, 0.5)

    name: ClassVar[str] = "weighted"

    def __post_init__(self) -> None:
        given = self.weights
        given = given.toarray() if hasattr(given, "toarray") else given
        numbers: np.ndarray
        try:
            numbers = np.zeros(()) if np.iscomplexobj(given) else np.asarray(given, np.float64)
        except TypeError, ValueError, OverflowError:
            numbers = np.zeros(())
        if numbers.size and numbers.ndim == 2 and numbers.shape[0] == numbers.shape[1]:
            numbers = _above_diagonal(numbers)
        elif not (numbers.ndim == 1 and numbers.size % 3 == 0 and numbers.size):
            raise ArgumentTypeError(
                "Weighted: weights must be a square matrix, or i, j, w for each edge, got "
                f"{short_repr(given)}."
            )
        rows = numbers.reshape(-1, 3)
        nodes = rows[:, :2]
        if not ((nodes >= 0) & (nodes == np.floor(nodes)) & (nodes < 2**31)).all():
            raise AsgradError(
                f"Weighted: node indices in weights must be integers >= 0, got {short_repr(given)}."
            )
        if not (np.isfinite(rows[:, 2]) & (rows[:, 2] > 0)).all():
            raise AsgradError(f"Weighted: weights must be finite and > 0, got {short_repr(given)}.")
        pairs = nodes.astype(np.int64)
        if normalize_edges(pairs, int(pairs.max()) + 1).shape != pairs.shape:
            raise AsgradError(
                "Weighted: weights must list each edge once and contain no self-loops."
            )
        order = np.lexsort((pairs.max(axis=1), pairs.min(axis=1)))
        edges = [
            (min(i, j), max(i, j), w)
            for (i, j), w in zip(pairs[order].tolist(), rows[order, 2].tolist(), strict=True)
        ]
        object.__setattr__(self, "weights", tuple(number for edge in edges for number in edge))

    def pairs(self, n_nodes: int) -> np.ndarray:
        """Return the unique edges (i, j), i < j, sorted, as int64 of shape (n_edges, 2)."""
        pairs = np.array(self.weights).reshape(-1, 3)[:, :2].astype(np.int64)
        return _check_node_range("Weighted", pairs, n_nodes)

    def explicit_weights(self, n_nodes: int) -> np.ndarray:
        """Return the float64 edge weights, in the order of `pairs`."""
        return np.array(self.weights, np.float64).reshape(-1, 3)[:, 2]


def _read_verified(path_with_checksum: str) -> EdgeFile:
    """Read the edge file named by "path@checksum"; raise if the checksum does not match."""
    path, _, checksum = path_with_checksum.rpartition("@")
    file = read_edge_file(path)
    if file.checksum != checksum:
        raise AsgradError(
            f"Edges: the edges in {path} no longer match the recorded checksum. Restore the "
            "file, or pass its path again for a new run."
        )
    return file


def _from_networkx(given: Any) -> Any:
    """Return the edges of a networkx graph as index pairs. Other values pass through."""
    if not (hasattr(given, "nodes") and hasattr(given, "edges")):
        return given
    if given.is_directed():
        raise AsgradError(
            "Edges: the graph must be undirected, got a directed graph. Use graph.to_undirected()."
        )
    nodes = list(given.nodes)
    if len(nodes) == 1:
        return [(0, 0)]
    for node in nodes:
        if set(given[node]) <= {node}:
            raise AsgradError(
                f"Edges: every node must have a neighbor, but {node!r} has none. Remove it or "
                "add an edge."
            )
    if any(weight != 1 for *_, weight in given.edges.data("weight", default=1)):
        raise AsgradError(
            "Edges: the graph has edge weights, which gossip cannot use. Pass the mixing matrix W "
            "to set weights, or networkx.Graph(graph.edges()) for the graph without them."
        )
    index = {node: position for position, node in enumerate(sort_node_names(nodes))}
    return [(index[u], index[v]) for u, v, *_ in given.edges]


def sort_node_names(names: Iterable[Any]) -> list[Any]:
    """Return node names in the order in which workers are numbered.

    Integers are sorted numerically and other strings alphabetically, like the data owners in a
    split and the workers in a table of times. Names of other types keep their order.
    """
    nodes = list(names)
    # networkx reads node names from files as strings
    if all(str(name).isdecimal() for name in nodes):
        return sorted(nodes, key=int)
    return sorted(nodes) if all(isinstance(name, str) for name in nodes) else nodes


def _check_node_range(caller: str, pairs: np.ndarray, n_nodes: int) -> np.ndarray:
    """Return `pairs` after checking that the largest node index is n_nodes − 1."""
    if pairs.max() + 1 != n_nodes:
        raise AsgradError(
            f"{caller}: nodes must be 0 to {n_nodes - 1}, one for each worker, got "
            f"{pairs.min()} to {pairs.max()}."
        )
    return pairs


def _above_diagonal(matrix: np.ndarray) -> np.ndarray:
    """Validate a mixing matrix and return its edges as a flat array i, j, w, i, j, w, …"""
    is_valid = np.isfinite(matrix) & (matrix >= 0)
    if not is_valid.all():
        i, j = np.unravel_index(int(is_valid.argmin()), is_valid.shape)
        raise AsgradError(
            f"Weighted: weights must be finite and >= 0, got {matrix[i, j]:g} from node {j} to {i}."
        )
    asymmetry = np.abs(matrix - matrix.T)
    if asymmetry.max() > _TOLERANCE:
        i, j = np.unravel_index(int(asymmetry.argmax()), asymmetry.shape)
        raise AsgradError(
            f"Weighted: weights must be symmetric, got {matrix[i, j]:g} from node {j} to {i} and "
            f"{matrix[j, i]:g} back."
        )
    sums = matrix.sum(axis=1)
    if np.abs(sums - 1.0).max() > _TOLERANCE:
        row = int(np.abs(sums - 1.0).argmax())
        raise AsgradError(
            f"Weighted: weights must be doubly stochastic, but row {row} sums to "
            f"{sums[row]:.7g}. For an adjacency matrix, use networkx.from_numpy_array(matrix)."
        )
    rows, columns = np.nonzero(np.triu(matrix, 1))
    if not rows.size:
        raise AsgradError("Weighted: weights must join at least two nodes, got a diagonal matrix.")
    # Rounding can push this above 1 if a node has no self-weight.
    max_sum = (sums - matrix.diagonal()).max()
    return np.stack([rows, columns, matrix[rows, columns] / max(1.0, max_sum)], axis=1).ravel()
